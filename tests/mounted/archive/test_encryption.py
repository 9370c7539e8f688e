"""An encrypted archive on real mounts: who can get the key, and the commands of the guide."""

import stat
import tarfile
from collections.abc import Callable

from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.tools.archive.keys import read_key
from tests.mounted.archive.site import MIB, Site, read
from tests.mounted.cluster import Cluster


def test_only_root_and_the_recovery_key_reach_the_data(clusters: Callable[[str], Cluster]):
    site, new = Site(cluster := clusters("old")), Site(clusters("new"))
    init = "init", site.root, site.target, "--encrypt", "--recovery-key"
    assert "would be lost with it" in site.refusal(*init, site.root / "key")
    assert "is in the target" in site.refusal(*init, site.target / "key")
    site.archive(*init, key_file := cluster.directory / "key")
    key = read_key(str(key_file))
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert "the recovery key has never been tried" in str(site.status()["problems"])
    site.archive("key", site.root, key_file)
    assert "recovery key" not in str(site.status()["problems"])
    assert "the recovery key was tried" in site.archive("status", site.root, check=False).stdout

    path, data = site.file("secret-name", 11 * MIB, "release")
    stored = b"".join(it.read_bytes() for it in site.target.rglob("*") if it.is_file())
    assert [it for it in (data[:32], b"secret-name", b"\x1f\x8b\x08\0\0") if it in stored] == []
    site.archive("decrypt", "--recovery-key", key_file, "-o", tar := cluster.directory / "tar", site.pack_of(path))
    with tarfile.open(tar) as pack:
        assert pack.extractfile("secret-name").read() == data

    name, records = f"scoutfs.hide.archive.key.{key.archive}", site.root / ".scoutfs-archive/records"
    cluster.run("chmod", "-R", "a+r", str(records.parent), check=False)
    getfattr = f"cd {records.parent} && setpriv --reuid=7 getfattr -n {name} records"
    assert "Permission denied" in cluster.run("sh", "-c", getfattr, check=False).stderr
    shown = [
        cluster.run("scoutfs", "xattr", it, "--hidden", "-R", str(site.root), check=False) for it in ("-d", f"-n{name}")
    ]
    assert "scoutfs.hide.archive.head" in shown[0].stdout
    assert key.secret.hex() not in f"{shown} {site.status()}"

    with ArchivedVolume(str(site.root)) as volume:
        volume.remove_note(f"key.{key.archive}")
    assert "lost the key" in site.status()["problems"][0]
    site.serve()
    reader = cluster.start("cmp", str(path), "/dev/null")
    site.await_problem("programs are waiting for")
    assert "has its key again" in site.archive("key", site.root, key_file).stdout
    assert "EOF on" in reader.communicate(timeout=60)[1]
    assert read(path) == data

    new.archive("restore", "--recovery-key", key_file, new.root, site.target)
    new.archive("recall", new.root)
    assert read(new.root / path.name) == data
