"""Lists the packages. pyproject.toml cannot find them, because two top-level folders are installed inside `coord`."""

from setuptools import find_packages, setup

own = find_packages(include=["coord", "coord.*"], exclude=["coord.recipes*", "coord.integrations*"])  # symlinks
mapped = find_packages(include=["recipes*", "integrations*"])
setup(packages=[*own, *(f"coord.{name}" for name in mapped)])
