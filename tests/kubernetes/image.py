"""A container image made of this machine's programs, since the tests cannot reach a registry."""

import hashlib
import io
import json
import re
import subprocess
import tarfile
from pathlib import Path

IMAGE = "docker.io/library/debian:12"
"""The name of the image that the shipped manifests use.  The real one has all of `_PROGRAMS`."""

_PROGRAMS = ("cat", "dd", "df", "fallocate", "flock", "mv", "rm", "sh", "sleep", "sync", "touch")


def write_image(path: Path) -> None:
    """Write the image in the format of `docker save`.  Its default command sleeps, as a pod's sandbox must."""
    layer = _layer()
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": ["PATH=/usr/bin"], "Cmd": ["sleep", "infinity"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    members = {
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(path, "w") as archive:
        for name, contents in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(contents)
            archive.addfile(member, io.BytesIO(contents))


def _layer() -> bytes:
    """Return a tar archive of the programs and their shared libraries."""
    programs = [f"/usr/bin/{name}" for name in _PROGRAMS]
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *programs], text=True))
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w", dereference=True) as archive:
        for path in sorted({*programs, *libraries}):
            archive.add(path)
    return layer.getvalue()
