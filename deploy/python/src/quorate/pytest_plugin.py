"""The fixtures `quorate_server` and `quorate_cluster`. Each test gets its own servers."""

from collections.abc import Iterator

import pytest

from quorate import Server


@pytest.fixture
def quorate_server() -> Iterator[Server]:
    """An empty store of one member."""
    with Server() as server:
        yield server


@pytest.fixture
def quorate_cluster() -> Iterator[Server]:
    """An empty store of three members."""
    with Server(members=3) as server:
        yield server
