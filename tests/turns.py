"""A count of the event loop's turns, by which tests measure stalls without a clock."""

import trio


class Turns(trio.abc.Instrument):
    """Context that counts the turns of the current event loop."""

    count = 0

    def __enter__(self) -> Turns:
        trio.lowlevel.add_instrument(self)
        return self

    def __exit__(self, *exception: object) -> None:
        trio.lowlevel.remove_instrument(self)

    def after_io_wait(self, timeout: float) -> None:
        self.count += 1
