"""Files that are written both directly and through one of their cached pages."""

from hypothesis import given
from hypothesis import strategies as st

from scoutfs.mount.kernel_cache.stale_ranges import StaleRanges

INO, SIZE = 1030, 12
HALVES = {"past": range(SIZE // 2), "through": range(SIZE // 2, SIZE)}
"""Direct writes and stores through the page change different bytes: each byte must have its latest value."""

STEPS = st.lists(st.tuples(st.sampled_from(["past", "past", "through", "store", "back", "drop"]), st.randoms()))


class Page:
    """The page of a file, as a kernel has it, or has not."""

    def __init__(self) -> None:
        self.past_pages = StaleRanges()
        self.file, self.expected = [0] * SIZE, [0] * SIZE
        self.page: list[int] | None = None
        self.writers: list[object] = []

    def read(self) -> list[int]:
        if self.page is None:
            self.past_pages.in_pages(INO, 0, SIZE)
            self.page = self.file.copy()
        return self.page

    def write_back(self) -> None:
        if self.page is not None:
            for start, end in self.past_pages.stored(INO, 0, SIZE):
                self.file[start:end] = self.page[start:end]

    def step(self, kind: str, number: int, start: int, end: int) -> None:
        value = [number] * (end - start)
        if kind == "past":
            self.file[start:end] = self.expected[start:end] = value
            self.writers.append(number)
            self.past_pages.written(INO, number, start, end)
        elif kind == "through":
            self.read()[start:end] = self.file[start:end] = self.expected[start:end] = value
            self.past_pages.in_pages(INO, start, end)
        elif kind == "store":
            self.read()[start:end] = self.expected[start:end] = value
        elif kind == "back":
            self.write_back()
        else:
            self.write_back()
            self.page = None
            while self.writers:
                self.past_pages.dropped(INO, self.writers.pop())


@given(STEPS)
def test_reads_return_the_latest_bytes(steps):
    page = Page()
    for number, (kind, random) in enumerate(steps, 1):
        half = HALVES["past" if kind == "past" else "through"]
        start, end = sorted(random.sample([*half, half.stop], 2))
        page.step(kind, number, start, end)
    page.write_back()
    assert page.file == page.expected
    page.step("drop", 0, 0, 0)
    assert page.past_pages.stored(INO, 0, SIZE) == [(0, SIZE)]
    assert page.read() == page.expected


def test_ranges_missing_from_the_cached_pages_are_returned():
    past_pages = StaleRanges()
    past_pages.written(INO, "one", 10, 20)
    past_pages.written(INO, "one", 30, 40)
    past_pages.written(INO, "other", 18, 25)
    assert past_pages.stored(INO, 0, 35) == [(0, 10), (25, 30)]
    past_pages.in_pages(INO, 15, 32)
    assert past_pages.of(INO, "one") == [(10, 15), (32, 40)]
    assert past_pages.stored(INO, 0, 50) == [(0, 10), (15, 32), (40, 50)]
    past_pages.dropped(INO, "one")
    assert past_pages.stored(INO + 1, 0, 50) == past_pages.stored(INO, 0, 50) == [(0, 50)]
