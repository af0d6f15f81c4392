"""Items arrive as they were sent, or are refused.

`mail_queue(sandbox, *items, **options)` opens the queue "mail" with a new client of an in-process server, and puts
these items. `drain` takes and acknowledges all ready jobs, and returns their items.
"""

import json
import traceback
from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, RootModel, SecretStr, TypeAdapter

from coord import Queue
from coord.errors import UsageError
from coord.recipes.queue.items import ItemModel
from coord.recipes.queue.storage import Content
from tests.recipes.queue.helpers import drain, mail_queue
from tests.support.direct_backend import Sandbox


@dataclass
class Mail:
    to: str
    at: datetime
    sizes: dict[int, tuple[int, int]]


class Login(BaseModel):
    user: str = Field(alias="userName")
    password: SecretStr | None = None


MAIL = Mail("alice", datetime(2026, 1, 1, tzinfo=UTC), {7: (1, 2)})


@pytest.mark.parametrize(
    "item",
    [
        {7: 100},
        {"a": [({None: 1},)]},
        {True: 1},
        frozendict({7: 100}),
        [frozendict(a={7: 100})],
        {"a": frozendict({7: 100})},
    ],
)
def test_keys_must_be_strings(sandbox: Sandbox, item: object) -> None:
    """JSON would silently turn these keys into strings, at any depth, so the consumer would get a different item."""
    with pytest.raises(UsageError, match="must be a str, got"):
        mail_queue(sandbox, item)


@pytest.mark.parametrize("model", [None, Any, dict[str, Any], frozendict[str, Any]])
def test_a_frozendict_arrives_like_a_dict(sandbox: Sandbox, model: Any) -> None:
    assert drain(mail_queue(sandbox, frozendict(a=[frozendict(b=1)]), model=model)) == [{"a": [{"b": 1}]}]
    with pytest.raises(UsageError):
        mail_queue(sandbox, frozendict(a=frozendict({7: 1})), model=model)


@pytest.mark.parametrize("item", [MAIL, Login(userName="alice")])
def test_a_model_restores_the_types(sandbox: Sandbox, item: Any) -> None:
    """Plain JSON would lose the datetime, the int key and the tuple of `MAIL`. `Login` has a field with an alias."""
    assert drain(mail_queue(sandbox, item, model=type(item))) == [item]


def test_put_refuses_what_would_not_arrive_unchanged(sandbox: Sandbox) -> None:
    with pytest.raises(UsageError, match="not a valid Mail: to: Input should be a valid string") as caught:
        mail_queue(sandbox, {"to": 7}, model=Mail)
    assert "input_value" not in "".join(traceback.format_exception(caught.value))

    # pydantic serializes a secret as asterisks, so the consumer would not get the password.
    with pytest.raises(UsageError, match="would arrive changed"):
        mail_queue(sandbox, Login(userName="alice", password=SecretStr("x")), model=Login)

    assert mail_queue(sandbox).empty()


@pytest.mark.parametrize("fold", [0, 1])
def test_a_local_time_is_accepted_in_the_hour_that_is_repeated(sandbox: Sandbox, fold: int) -> None:
    """Python never considers such a time equal to the decoded one, which has a fixed offset."""
    at = datetime(2026, 10, 25, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin"))

    [received] = drain(mail_queue(sandbox, Mail("alice", at, {}), model=Mail))
    assert received.at.timestamp() == at.timestamp()

    with pytest.raises(UsageError, match="would arrive changed"):
        mail_queue(sandbox, (at, SecretStr("x")), model=tuple[datetime, SecretStr])


def test_an_item_that_does_not_fit_fails_its_attempt(sandbox: Sandbox, caplog: pytest.LogCaptureFixture) -> None:
    # Another producer has enqueued an item that is not a valid Mail. The consumer skips it.
    untyped = mail_queue(sandbox, {"to": ["secret"]})
    mail = Queue(sandbox.client(), "mail", model=Mail)
    mail.put(MAIL)

    with next(iter(mail)) as job:
        assert job.item == MAIL

    # The invalid job waits for a retry. Its error names the model, but does not quote the item.
    (failed,) = mail.delayed().jobs
    assert failed.attempts == 1
    assert "not a valid Mail" in failed.reason
    assert "not a valid Mail" in caplog.text
    assert "secret" not in caplog.text + failed.failures[0].traceback

    # After the backoff, a consumer without the model still gets it.
    sandbox.clock.advance(2)
    assert drain(untyped) == [{"to": ["secret"]}]


# --- unset fields


class Address(BaseModel):
    city: str = ""
    zip: str = ""


class Update(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Address]

    name: str = Field("", alias="userName")
    home: Address = Address(city="default")
    others: list[Address] = []
    recent: deque[Address] = deque()
    labeled: dict[str, Address | dict[str, Address]] = {}


@dataclass
class Envelope:
    updates: tuple[Update, ...]


PARTIAL = Address(city="Oslo")


@pytest.mark.parametrize(
    "item",
    [
        Update(),
        Update(userName=""),
        Update(home=PARTIAL),
        Update(others=[PARTIAL, Address(zip="1"), Address(city="", zip="")]),
        Update(recent=deque([PARTIAL])),
        Update(labeled={"a/b": PARTIAL, "a": {"b": Address(zip="1")}, ".": PARTIAL}),
        Update(extra=PARTIAL),
        RootModel[list[Address]]([PARTIAL]),
        Envelope((Update(home=PARTIAL),)),
    ],
)
def test_unset_fields_arrive_unset(sandbox: Sandbox, item: Any) -> None:
    dump = TypeAdapter(type(item)).dump_python

    [received] = drain(mail_queue(sandbox, item, model=type(item)))

    assert received == item
    assert dump(received, exclude_unset=True) == dump(item, exclude_unset=True)


def test_the_default_of_an_unset_field_keeps_its_own_unset_fields(sandbox: Sandbox) -> None:
    [received] = drain(mail_queue(sandbox, {}, model=Update))
    assert received.home.model_fields_set == {"city"}


def test_a_consumer_without_a_model_gets_all_fields(sandbox: Sandbox) -> None:
    mail_queue(sandbox, PARTIAL, model=Address)
    assert drain(mail_queue(sandbox)) == [{"city": "Oslo", "zip": ""}]


@pytest.mark.parametrize("unset", [None, 7, ["city"], {".": 7}, {".": [[], "gone"]}, {"gone": {".": ["city"]}}])
def test_unset_fields_that_do_not_fit_are_ignored(unset: object) -> None:
    """Any client can write the metadata, and the producer may have had another version of the model."""
    content = Content(json.dumps({"city": "Oslo", "zip": ""}).encode(), {"unset": unset})
    assert ItemModel(Address).decode(content).model_fields_set == {"city", "zip"}


class Tag(BaseModel, frozen=True):
    name: str
    color: str = "red"
    path: tuple[int, ...] = ()
    groups: frozenset[int] = frozenset()


class Tagged(BaseModel):
    tags: set[Tag] = set()
    nested: frozenset[frozenset[Tag]] = frozenset()


TAGS = {
    Tag(name="a"),
    Tag(name="b", color="red"),
    Tag(name="c", path=(1, 2)),
    Tag(name="c", path=(2, 1), color="red"),
}


def set_fields(tags):
    return {tag: tag.model_fields_set for tag in tags}


def test_the_members_of_a_set_keep_their_unset_fields(sandbox):
    [received] = drain(mail_queue(sandbox, Tagged(tags=TAGS, nested=[frozenset(TAGS)]), model=Tagged))

    [nested] = received.nested
    assert set_fields(received.tags) == set_fields(nested) == set_fields(TAGS)


def test_a_member_of_a_set_is_recognized_in_another_order_and_by_a_newer_model():
    class NewerTag(Tag, frozen=True):
        size: int = 0

    # These numbers collide in a set, so their order is that of their insertion.
    content = ItemModel(set[Tag]).encode({Tag(name="d", groups=frozenset([0, 8]))})
    [member] = json.loads(content.value)
    member["groups"].reverse()

    [received] = ItemModel(set[NewerTag]).decode(Content(json.dumps([member]).encode(), content.metadata))
    assert received.model_fields_set == {"name", "groups"}
