"""Changes the settings in a YAML file, and leaves its comments and its other entries as the operator wrote them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import yaml


def edited(content: bytes, settings: dict[str, Any]) -> str | None:
    """Return the text of a file with these settings, or None if its layout defeats an edit, as anchors can."""
    text = content.decode(yaml.reader.Reader(content).encoding or "utf-8").replace("\r\n", "\n")
    if yaml.safe_load(text) == settings:
        return text

    lines = text.removeprefix("\ufeff").rstrip("\n").split("\n")
    root = yaml.compose("\n".join(lines), yaml.SafeLoader)
    assert isinstance(root, yaml.MappingNode)  # the caller has read the settings from it
    if root.flow_style:  # JSON, which has no comments
        return yaml.safe_dump(settings, sort_keys=False)

    # From the end, so that each edit leaves the earlier line numbers intact.
    for start, end, new in reversed(list(_edits(root, yaml.safe_load(text), settings))):
        comments = [line for line in lines[start:end] if line.lstrip().startswith("#")]
        lines[start:end] = comments + new
    result = "\n".join(lines) + "\n"

    try:
        return result if yaml.safe_load(result) == settings else None
    except yaml.YAMLError:
        return None


def _edits(node: yaml.Node, old: dict[str, Any], new: dict[str, Any]) -> Iterator[tuple[int, int, list[str]]]:
    """Yield the ranges of lines to replace in a block mapping, in their order, each with its new lines."""
    indent = " " * node.value[0][0].start_mark.column

    def entries(values: dict[str, Any]) -> list[str]:
        dumped = yaml.safe_dump(values, sort_keys=False, width=math.inf) if values else ""
        return [indent + line for line in dumped.splitlines()]

    for key, value in node.value:
        name = key.value
        if name not in old or (name in new and new[name] == old[name]):
            continue

        if isinstance(value, yaml.MappingNode) and not value.flow_style and isinstance(new.get(name), dict):
            yield from _edits(value, old[name], new[name])
            continue

        last = _last_leaf(value).end_mark
        replacement = entries({name: new[name]} if name in new else {})
        _, hash_sign, comment = (last.buffer or "")[last.pointer :].partition("\n")[0].rstrip("\0").partition("#")
        above = [f"{indent}#{comment}"] if hash_sign and last.column else []
        yield key.start_mark.line, last.line + bool(last.column), above + replacement

    last = _last_leaf(node).end_mark
    after = last.line + bool(last.column)
    yield after, after, entries({name: value for name, value in new.items() if name not in old})


def _last_leaf(node: yaml.Node) -> yaml.Node:
    """Return the node that ends a value. The end mark of a block would include the comments that follow it."""
    while isinstance(node, yaml.CollectionNode) and not node.flow_style:
        node = node.value[-1][1] if isinstance(node, yaml.MappingNode) else node.value[-1]
    return node
