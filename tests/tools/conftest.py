"""Fixtures of the tests of commands."""

import socket

import pytest

from scoutfs.tools.host_names import is_name


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[str]]:
    """Addresses of all host names, empty at first; no name server is asked."""
    table: dict[str, list[str]] = {}

    def look_up(host: str, port: None, **options: int) -> list[tuple[object, ...]]:
        assert is_name(host)
        if host not in table:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (address, 0)) for address in table[host]]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return table
