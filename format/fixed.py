"""Fast codec for `construct` structures of fixed size.

`construct` interprets a declaration field by field on a stream.  A `FixedStruct` compiles the declaration once into a
single `struct.Struct`, which gives the same results ten times faster.
"""

import struct as _struct
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple

from construct import Array, Bytes, Container, FormatField, ListContainer, Padded, Pass, Renamed, Struct

_Take = Callable[[Iterator[Any]], Any]
_Put = Callable[[Any, list[Any]], None]


class _Codec(NamedTuple):
    """Codec for a part of a declaration.

    format: format string for `struct`
    take: function that builds the decoded value from an iterator of unpacked fields
    put: function that flattens a value into a list of fields to pack; None for padding
    """

    format: str
    take: _Take
    put: _Put | None


class FixedStruct(Struct):  # type: ignore[misc]
    """Drop-in replacement for `construct.Struct`.  Supports little-endian numbers, bytes, arrays, padding, nesting."""

    def __init__(self, *fields: Any) -> None:
        super().__init__(*fields)
        format, self._take, self._put = _structure([(field.name, _codec(field)) for field in self.subcons])
        self._packed = _struct.Struct("<" + format)

    def parse(self, data: bytes, **context: Any) -> Container[Any]:
        """Decode the first `sizeof` bytes.  Raises ConstructError if there are fewer."""
        if len(data) < self._packed.size:
            return super().parse(data, **context)
        return self._take(iter(self._packed.unpack_from(data)))

    def build(self, obj: Mapping[str, Any], **context: Any) -> bytes:
        """Encode a mapping of all fields.  Raises ConstructError or KeyError for a missing or invalid field."""
        numbers: list[Any] = []
        try:
            self._put(obj, numbers)
            return self._packed.pack(*numbers)
        except _struct.error, LookupError, TypeError:
            return super().build(obj, **context)  # Let `construct` raise a precise error.

    def sizeof(self, **context: Any) -> int:
        """Return the size of the structure in bytes."""
        return self._packed.size


def _codec(part: Any) -> _Codec:
    """Return the codec for one `construct` field of a structure.  Raises TypeError for an unsupported type."""
    while isinstance(part, Renamed):
        part = part.subcon
    if isinstance(part, FormatField) and part.fmtstr[0] == "<":
        return _Codec(part.fmtstr[1:], next, _put_number)
    if isinstance(part, Padded) and part.subcon is Pass:
        return _Codec(f"{part.length}x", lambda numbers: None, None)
    if isinstance(part, Bytes):
        return _Codec(f"{part.length}s", next, _put_bytes(part.length))
    if isinstance(part, Array):
        return _array(part.count, _codec(part.subcon))
    if isinstance(part, Struct):
        return _Codec(*_structure([(field.name, _codec(field)) for field in part.subcons]))
    raise TypeError(f"{part} cannot be part of a FixedStruct")


def _put_number(value: int, numbers: list[Any]) -> None:
    numbers.append(value)


def _put_bytes(length: int) -> _Put:
    def put(value: bytes, numbers: list[Any]) -> None:
        if len(value) != length:
            raise _struct.error(f"{len(value)} bytes, expected {length}")
        numbers.append(value)

    return put


def _array(count: int, element: _Codec) -> _Codec:
    put_element = element.put
    assert put_element is not None, "an array of padding"

    def take(numbers: Iterator[Any]) -> ListContainer[Any]:
        if put_element is _put_number:
            return ListContainer(islice(numbers, count))
        return ListContainer([element.take(numbers) for _ in range(count)])

    def put(values: Any, numbers: list[Any]) -> None:
        if len(values) != count:
            raise _struct.error(f"{len(values)} elements, expected {count}")
        if put_element is _put_number:
            numbers.extend(values)
        else:
            for value in values:
                put_element(value, numbers)

    return _Codec(element.format * count, take, put)


def _structure(fields: list[tuple[str, _Codec]]) -> tuple[str, _Take, _Put]:
    names = [name for name, _ in fields]
    takes = [(name, codec.take) for name, codec in fields]
    puts = [(name, codec.put) for name, codec in fields if codec.put is not None]
    only_numbers = all(codec.put is _put_number for _, codec in fields)
    numbers_of = itemgetter(*names)

    def take(numbers: Iterator[Any]) -> Container[Any]:
        if only_numbers:
            return Container(zip(names, numbers))
        found = Container()
        for name, part in takes:
            found[name] = part(numbers)
        return found

    def put(value: Mapping[str, Any], numbers: list[Any]) -> None:
        if only_numbers and len(names) > 1:
            numbers.extend(numbers_of(value))
        else:
            for name, part in puts:
                part(value[name], numbers)

    return "".join(codec.format for _, codec in fields), take, put
