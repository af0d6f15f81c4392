"""The exception hierarchy."""

import re

from coord import errors


def test_the_tree_in_the_docstring_matches_the_classes() -> None:
    documented = {}
    path = ["CoordError"]
    for indent, name in re.findall(r"(?m)^([│ ]*)[├└]── (\w+)", errors.__doc__ or ""):
        path[len(indent) // 4 + 1 :] = [name]
        documented[name] = path[-2]
    classes = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, errors.CoordError)]
    assert documented == {each.__name__: each.__bases__[0].__name__ for each in classes[1:]}
