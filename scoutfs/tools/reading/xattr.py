"""`scoutfs xattr`: print extended attributes like getfattr(1), reading them directly from the devices."""

import argparse
import base64
import os
import re
import sys
from collections.abc import Iterator, Sequence

from scoutfs.archive.files.key_note import is_secret
from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import NoAttribute
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.walk import walk
from scoutfs.files.xattr.tags import is_hidden
from scoutfs.format.xattr import Xattr
from scoutfs.tools.json_output import json_bytes, json_line, json_name, json_path
from scoutfs.tools.reading.arguments import Parser, add_device, add_json, open_location
from scoutfs.tools.reading.problems import Problems

_DESCRIPTION = """\
Print the names of the extended attributes of files, and with -d their values, in the format of getfattr(1) and
setfattr --restore.  All namespaces are shown.  Attributes with the tag hide are shown only with --hidden.  Symbolic
links are not followed.
"""
_EXAMPLES = """\
  scoutfs xattr /dev/scoutfs /archive/file
  scoutfs xattr -d -e hex -R -m meta.img data.img /archive
  scoutfs xattr -n user.checksum --only-values -m meta.img data.img archive/file
  scoutfs xattr -d --json image / | jq -r .value_b64"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status.  Raises ScoutfsError."""
    parser = Parser("scoutfs xattr", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-d", "--dump", action="store_true", help="print the values as well")
    parser.add_argument("-e", "--encoding", choices=("text", "hex", "base64"), help="encoding of the values")
    parser.add_argument("-n", "--name", type=os.fsencode, help="print only this attribute, with its value")
    parser.add_argument("--match", type=_pattern, metavar="PATTERN", help="print only attributes whose names match")
    parser.add_argument("--hidden", action="store_true", help="include hidden attributes")
    parser.add_argument("--only-values", action="store_true", help="print only the raw values")
    parser.add_argument("-R", "--recursive", action="store_true", help="include the contents of directories")
    add_json(parser)
    add_device(parser, paths="*")
    args = parser.parse(argv)
    problems = Problems("xattr")
    files, paths = open_location(args, problems.damaged)
    with files:
        for path, inode in problems.each(paths, lambda path: files.resolve(path, follow=False)):
            if not args.recursive:
                _print(files, path, inode, args, problems)
                continue
            for visited in walk(files, inode, path, problems):
                _print(files, visited.path, visited.inode, args, problems)
    return problems.status


def _pattern(text: str) -> re.Pattern[bytes]:
    try:
        return re.compile(os.fsencode(text))
    except re.error as error:
        raise argparse.ArgumentTypeError(f"'{text}' is not a valid regular expression: {error}") from error


def _print(files: Filesystem, path: bytes, inode: Inode, args: argparse.Namespace, problems: Problems) -> None:
    out = sys.stdout.buffer
    with_values = args.dump or args.only_values or args.name is not None
    try:
        found = list(_wanted(files, inode.ino, args, with_values=with_values))
    except NoAttribute as error:
        if not args.recursive:
            problems(path, f"{os.strerror(error.errno)}: there is no attribute {os.fsdecode(args.name)}")
        return
    except ScoutfsError as error:
        problems(path, error)
        return
    if args.only_values:
        out.write(b"".join(xattr.value for xattr in found))
    elif args.json:
        out.write("".join(_json(path, inode, xattr, with_values=with_values) for xattr in found).encode())
    elif found:
        lines = [b"# file: " + _octal(path.lstrip(b"/") or b"/", b"\\\n\r")]
        for name, value in found:
            lines.append(_octal(name, b"\\=\n\r") + (b"=" + _encoded(value, args.encoding) if with_values else b""))
        out.write(b"\n".join(lines) + b"\n\n")


def _wanted(files: Filesystem, ino: int, args: argparse.Namespace, *, with_values: bool) -> Iterator[Xattr]:
    """Yield the attributes that the options select.  Their values may be left empty unless `with_values` is set."""
    if args.name is not None:
        if is_secret(args.name):
            raise ScoutfsError("this attribute holds the key of the archive, which is never shown")
        yield Xattr(args.name, files.getxattr(ino, args.name))
        return
    candidates = files.xattrs(ino) if with_values else [Xattr(found.name, b"") for found in files.xattr_names(ino)]
    for xattr in candidates:
        if with_values and is_secret(xattr.name):
            continue
        if (args.hidden or not is_hidden(xattr.name)) and (args.match is None or args.match.search(xattr.name)):
            yield xattr


def _json(path: bytes, inode: Inode, xattr: Xattr, *, with_values: bool) -> str:
    found = json_path(path) | {"ino": inode.ino} | json_name("name", xattr.name)
    if with_values:
        found |= json_bytes("value", xattr.value)
    return json_line(found)


def _encoded(value: bytes, encoding: str | None) -> bytes:
    """Encode a value like getfattr.  By default, a mostly printable value becomes text and any other base64."""
    if encoding is None:
        encoding = "text" if _is_text(value) else "base64"
    if encoding == "hex":
        return b"0x" + value.hex().encode()
    if encoding == "base64":
        return b"0s" + base64.b64encode(value)
    quoted = re.sub(rb'([\\"])', rb"\\\1", value.removesuffix(b"\0"))
    return b'"' + _octal(quoted, b"\n\r\0") + b'"'


def _is_text(value: bytes) -> bool:
    """Return True if getfattr treats a value as text: at most one byte in eight is unprintable."""
    value = value.removesuffix(b"\0")
    return 8 * sum(not 32 <= byte < 127 for byte in value) <= len(value)


def _octal(text: bytes, special: bytes) -> bytes:
    """Replace each of the `special` bytes in `text` with an octal escape."""
    return b"".join(b"\\%03o" % byte if byte in special else bytes((byte,)) for byte in text)
