"""The exception hierarchy."""

import re

from coord import errors


def test_the_tree_in_the_docstring_matches_the_classes() -> None:
    """The docstring of `coord.errors` draws the hierarchy as a tree. Each class must be in it, below its first base
    class.
    """
    # Map each name in the tree to its parent. `path` leads from the root to the current line, at 4 columns per level.
    documented = {}
    path = ["CoordError"]
    for indent, name in re.findall(r"(?m)^([│ ]*)[├└]── (\w+)", errors.__doc__ or ""):
        path[len(indent) // 4 + 1 :] = [name]
        documented[name] = path[-2]

    classes = [
        value for value in vars(errors).values() if isinstance(value, type) and issubclass(value, errors.CoordError)
    ]

    # The first class is the root, `CoordError`.
    assert documented == {kind.__name__: kind.__bases__[0].__name__ for kind in classes[1:]}
