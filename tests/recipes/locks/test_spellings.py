"""Two spellings of an ID exclude each other, if a locked function declares its type but receives text."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Optional

import pytest

import coord
from tests.support.waiting import until

ID = uuid.UUID("abcdef00-0000-4000-8000-000000000000")


@pytest.mark.parametrize(
    ("declared", "spelling", "usual"),
    [
        *[(kind, "07", "7") for kind in (int, "int", int | None, Optional[int], Annotated[int, "row"])],  # noqa: UP045
        *[(kind, ID.hex.upper(), str(ID)) for kind in (uuid.UUID, "UUID", "uuid.UUID | None")],
    ],
)
def test_an_unusual_spelling_takes_both_locks(declared, spelling, usual, coord_client):
    @coord.lock("rows/{pk}")
    def view(pk: declared):
        return pk, [coord.lock(f"rows/{each}").locked() for each in (usual, spelling)]

    assert view(spelling) == (spelling, [True, True])
    assert view(usual) == (usual, [True, False])


@pytest.mark.parametrize("declared", [str, "interval", list[int]])
def test_other_text_keeps_its_spelling(declared, coord_client):
    @coord.lock("agents/{code}")
    def view(code: declared):
        return coord.lock("agents/7").locked()

    assert not view("007")


async def test_text_that_is_no_id_is_locked_as_it_is(coord_client):
    @coord.aio.lock("rows/{pk}")
    async def view(pk: int):
        return coord_client.lock("rows/new").locked()

    assert await view("new")


def test_several_locks_take_all_spellings(coord_client):
    @coord.locks("rows/{source}", "rows/{target}", "ledger", timeout=0)
    def transfer(source: int, target: int):
        return [name for name in ("7", "07", "8") if coord.lock(f"rows/{name}").locked()]

    assert transfer("07", "8") == ["7", "07", "8"]
    assert transfer("07", "7") == ["7", "07"]


@pytest.mark.parametrize(("spelling", "first", "second"), [("07", "07", "7"), ("7_0", "70", "7_0")])
def test_one_lock_takes_its_spellings_in_the_order_of_several_locks(spelling, first, second, coord_client):
    """In any other order, it would deadlock with a function under `coord.locks` that gets the same spelling."""

    @coord.lock("rows/{pk}")
    def view(pk: int):
        pass

    with ThreadPoolExecutor() as threads, coord.lock(f"rows/{first}") as held:
        call = threads.submit(view, spelling)
        until(lambda: len(coord.lock(held.name).contenders()) == 2, "the call waits")
        assert not coord.lock(f"rows/{second}").locked()
    call.result()
