"""The common format of `--json`: one object per line, as described under JSON OUTPUT in scoutfs(8).

A field has the same name, type and unit in all commands.
"""

import base64
import json
import os
from collections.abc import Mapping
from typing import Any

from scoutfs.files.inode import file_type
from scoutfs.format.quorum import SlotAddress

_NANOSECONDS = 1_000_000_000
_D_TYPE_SHIFT = 12
"""Number of bits by which a readdir(3) `d_type` is shifted left to give the file type bits of a mode."""


def json_line(found: Mapping[str, Any]) -> str:
    """Serialize an object as one line of ASCII-only JSON, including the newline."""
    text = json.dumps(found)
    if "\\udc" in text:
        # Python represents names that are not UTF-8 with lone surrogates, which are not valid in JSON.
        whole = json.dumps(found, ensure_ascii=False).encode("utf-8", "surrogateescape").decode(errors="replace")
        text = json.dumps(json.loads(whole))
    return text + "\n"


def json_name(field: str, name: bytes | str) -> dict[str, Any]:
    """Return {field: text} for a name or local path.  If it is not valid UTF-8, add its base64 form as `FIELD_b64`."""
    raw = os.fsencode(name)
    try:
        return {field: raw.decode()}
    except UnicodeDecodeError:
        return {field: raw.decode(errors="replace")} | json_bytes(field, raw)


def json_path(path: bytes) -> dict[str, Any]:
    """Return the JSON field `path` for a path within a volume, normalized to start at the volume's root."""
    return json_name("path", b"/" + b"/".join(name for name in path.split(b"/") if name not in (b"", b".")))


def json_bytes(field: str, value: bytes) -> dict[str, Any]:
    """Return the JSON field `FIELD_b64`, which holds `value` in base64."""
    return {f"{field}_b64": base64.b64encode(value).decode("ascii")}


def json_time(time_ns: int) -> str:
    """Format nanoseconds as seconds with nine decimals.  The result is a string because JSON numbers lose precision."""
    sign = "-" if time_ns < 0 else ""
    seconds, fraction = divmod(abs(time_ns), _NANOSECONDS)
    return f"{sign}{seconds}.{fraction:09}"


def json_id(number: int) -> str:
    """Format an fsid or a rid as 16 hexadecimal digits."""
    return f"{number:016x}"


def json_address(address: SlotAddress | None) -> dict[str, Any]:
    """Return the `address` and `port` of a slot; both are None if the slot is not configured."""
    return {"address": address and address.address, "port": address and address.port}


def entry_type(d_type: int) -> str:
    """Return the name of the file type that a readdir(3) `d_type` value stands for."""
    return file_type(d_type << _D_TYPE_SHIFT)
