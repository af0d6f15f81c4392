"""The exception hierarchy."""

import inspect
import re
import typing

from coord import errors


def documented_parents() -> dict[str, str]:
    """Return the parent of each name in the tree, whose lines look like "│   ├── Name", with 4 columns per level."""
    parents = {}
    path = ["CoordError"]  # from the root to the current line
    for indent, name in re.findall(r"(?m)^([│ ]*)[├└]── (\w+)", errors.__doc__ or ""):
        depth = len(indent) // 4 + 1
        path = [*path[:depth], name]
        parents[name] = path[-2]
    return parents


def test_the_tree_in_the_docstring_matches_the_classes() -> None:
    """The docstring of `coord.errors` draws the hierarchy as a tree. Each class must be in it, below its first base
    class.
    """
    classes = [
        value for _, value in inspect.getmembers(errors, inspect.isclass) if issubclass(value, errors.CoordError)
    ]
    subclasses = [kind for kind in classes if kind is not errors.CoordError]

    assert documented_parents() == {kind.__name__: kind.__bases__[0].__name__ for kind in subclasses}


def test_the_annotations_can_be_evaluated() -> None:
    """Some classes are defined outside the module that their ``__module__`` names."""
    for _, kind in inspect.getmembers(errors, inspect.isclass):
        if issubclass(kind, errors.CoordError):
            assert typing.get_type_hints(kind)["retryable"] == typing.ClassVar[bool]
