"""`FixedStruct`, compared with construct for the same declarations."""

import random
from typing import Any

import pytest
from construct import Array, Bytes, ConstructError, GreedyBytes, Int8ul, Int16ul, Int32sl, Int32ub, Padding, Struct

from scoutfs.format.fixed import FixedStruct
from tests.format.test_layouts import LAYOUTS

Inner = Struct("small" / Int8ul, "pad" / Padding(3), "number" / Int32sl)
FIELDS = (
    "text" / Bytes(5),
    "pairs" / Array(2, Inner),
    "numbers" / Array(3, Int16ul),
    "one" / Inner,
    "pad" / Padding(2),
)
DECLARED = [declaration for declaration, _, _ in LAYOUTS.values() if isinstance(declaration, FixedStruct)]


def test_hot_structures_are_fixed() -> None:
    assert {LAYOUTS["log_trees"][0], LAYOUTS["super_block"][0]} <= set(DECLARED)


@pytest.mark.long
@pytest.mark.parametrize("declaration", [FixedStruct(*FIELDS), *DECLARED])
def test_same_values_and_same_bytes(declaration: Any) -> None:
    plain, rng = Struct(*declaration.subcons), random.Random(1)
    size = declaration.sizeof()
    assert size == plain.sizeof()
    for data in (bytes(size), b"\xff" * size, *(rng.randbytes(size) for _ in range(20))):
        found = declaration.parse(data + b"more")
        assert found == plain.parse(data)
        assert list(found) == [name for name in plain.parse(data) if name != "_io"]
        assert declaration.build(found) == plain.build(found)


def test_errors_match_construct() -> None:
    fixed, plain = FixedStruct(*FIELDS), Struct(*FIELDS)
    good: dict[str, Any] = dict(plain.parse(bytes(plain.sizeof())))
    one = {"small": 1, "number": -5}
    assert fixed.build(good | {"one": one, "text": bytearray(b"abcde")}) == plain.build(
        good | {"one": one, "text": b"abcde"}
    )
    wrong = [{"text": b"four"}, {"numbers": [1, 2]}, {"numbers": [1, 2, 65536]}, {"one": {"small": 256, "number": 1}}]
    wrong += [{"one": {"small": 1}}, {"one": {"small": 1, "number": "x"}}]
    for fields in wrong:
        with pytest.raises((ConstructError, KeyError)) as expected:
            plain.build(good | fields)
        with pytest.raises(type(expected.value)) as found:
            fixed.build(good | fields)
        assert str(found.value) == str(expected.value)
    with pytest.raises(ConstructError):
        fixed.parse(bytes(fixed.sizeof() - 1))


@pytest.mark.parametrize("field", ["a" / GreedyBytes, "a" / Int32ub])
def test_variable_sizes_are_rejected(field: Any) -> None:
    with pytest.raises(TypeError):
        FixedStruct(field)
