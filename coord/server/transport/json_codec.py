"""Converts between JSON and protobuf messages, as etcd's gateway does."""

import json
import math
import re
from contextlib import suppress
from decimal import Decimal
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from coord._wire import statuses
from coord._wire.statuses import Refused, Status

_VALUES_MAX = 20_000
"""Maximum number of JSON values in a request. A megabyte of ``{},{},…`` takes ten seconds to convert."""


def dump_json(value: Any) -> bytes:
    """Encode a value as compact JSON."""
    # Errors may quote a lone surrogate, which cannot be encoded in UTF-8 but can be escaped.
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")


def error_json(status: Status) -> dict[str, Any]:
    """Return the JSON object for an error."""
    return {"code": status.code, "message": status.text}


def to_json(kind: Any, raw: bytes, wrap: bool) -> bytes:
    """Convert an encoded response to JSON. With `wrap`, it becomes the field "result", as in a stream."""
    value = json_format.MessageToDict(kind.FromString(raw), preserving_proto_field_name=True)
    if wrap:
        value = {"result": value}
    return dump_json(value)


_SPACE = re.compile(r"[ \t\r\n]*")
_FRACTION_OR_EXPONENT = re.compile("[.eE]")
_INTEGER_DIGITS_MAX = 20
_INTEGER_TYPES = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)


def _exact_number(text: str) -> int | float:
    """Parse an integer such as ``7.5e18`` without rounding it to 53 bits.

    Returns NaN, which `_check` rejects, if the text is not an integer of at most `_INTEGER_DIGITS_MAX` digits.
    """
    with suppress(ArithmeticError):
        number = Decimal(text)
        if number.is_finite() and number.adjusted() < _INTEGER_DIGITS_MAX and number == int(number):
            return int(number)
    return math.nan


def _next_value(text: str, position: int) -> tuple[Any, int] | None:
    """Return the JSON value at a position and the position after it, or None if it is incomplete or invalid."""
    begin = _SPACE.match(text, position).end()  # type: ignore[union-attr]  # it matches everywhere
    if begin >= len(text):
        return None

    try:
        return json.JSONDecoder(parse_float=_exact_number).raw_decode(text, begin)
    except ValueError, RecursionError:
        return None


def next_message(kind: Any, text: str, position: int) -> tuple[Any, int] | None:
    """Like `_next_value`, but convert the value to a message."""
    parsed = _next_value(text, position)
    if parsed is None:
        return None
    value, end = parsed
    return _to_message(kind, value), end


def parse_first(kind: Any, body: bytes) -> bytes:
    """Return the first JSON value of a body, protobuf-encoded. Trailing data is ignored, as in etcd.

    Raises:
        Refused: The body has too many values, is not JSON, or does not match the message type `kind`.
    """
    # Commas and braces give an estimate of the number of values without parsing them.
    if body.count(b",") + body.count(b"{") > _VALUES_MAX:
        raise Refused(Status(statuses.RESOURCE_EXHAUSTED, f"the request has more than {_VALUES_MAX} JSON values"))

    text = body.decode("utf-8", "replace")
    parsed = _next_value(text, 0)
    if parsed is not None:
        value, _ = parsed
    elif text.strip():
        raise Refused(Status(statuses.INVALID_ARGUMENT, "the body is not valid JSON"))
    else:
        value = {}  # an empty body is an empty request
    return bytes(_to_message(kind, value).SerializeToString())


def _to_message(kind: Any, value: Any) -> Any:
    """Convert a JSON value to a message.

    Raises:
        Refused: The value does not match the message type.
    """
    try:
        _check(kind.DESCRIPTOR, value)
        return json_format.ParseDict(value, kind(), ignore_unknown_fields=True)
    except (json_format.ParseError, RecursionError, SystemError) as error:  # SystemError: a name like "\ud800"
        raise Refused(Status(statuses.INVALID_ARGUMENT, str(error))) from None


_BASE64 = re.compile(r"[\w+/-]*={0,2}", re.ASCII)


def _is_base64(text: str) -> bool:
    """Return whether a string is standard or URL-safe base64, with or without padding."""
    text = text.replace("\r", "").replace("\n", "")  # the `base64` command wraps long lines
    if _BASE64.fullmatch(text) is None:
        return False
    return len(text) % 4 == 0 or not text.endswith("=")


def _check(descriptor: Descriptor, value: Any) -> None:
    """Reject input that Python's protobuf wrongly accepts: non-object messages and invalid base64 strings.

    Python's protobuf skips non-base64 characters, so ``{"key": "key 1"}`` would write a different key. It also rounds
    integers such as ``"7.5e18"`` to a float, which would refer to a different lease; these are replaced with their
    exact value. Base64 strings are replaced with their URL-safe form.
    """
    if not isinstance(value, dict):
        raise json_format.ParseError(f"{descriptor.name} must be a JSON object")

    for field in descriptor.fields:
        for name in {field.name, field.json_name} & value.keys():
            given = value[name]
            if field.type in _INTEGER_TYPES and isinstance(given, str) and _FRACTION_OR_EXPONENT.search(given):
                given = _exact_number(given)
                value[name] = given

            elements = given if isinstance(given, list) else [given]
            for element in elements:
                if field.message_type is not None and element is not None:
                    _check(field.message_type, element)
                elif isinstance(element, float):  # no request has such a field
                    raise json_format.ParseError(f"invalid value for field {name}: not a 64-bit integer")
                elif field.type == FieldDescriptor.TYPE_BYTES and isinstance(element, str) and not _is_base64(element):
                    raise json_format.ParseError(f"invalid value for bytes field {name}: {json.dumps(element)}")

            # protobuf uses Python's URL-safe decoder, which warns of these characters, and will later drop them.
            if field.type == FieldDescriptor.TYPE_BYTES and isinstance(given, str):
                value[name] = given.replace("+", "-").replace("/", "_")
