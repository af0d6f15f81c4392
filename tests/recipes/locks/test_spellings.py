"""Two spellings of an ID exclude each other, if a locked function declares its type but receives text."""

import uuid
from typing import Annotated, Optional

import pytest

import coord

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
