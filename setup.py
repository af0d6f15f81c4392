"""What pyproject.toml cannot express, because two top-level folders are installed inside `coord`."""

from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.editable_wheel import editable_wheel


class EditableWheel(editable_wheel):
    """Adds `.editable`, which contains only a symlink to `coord`, to the search path.

    setuptools would install an import hook, which type checkers do not see, and which loses to a folder named `coord`,
    such as the clone. A clone without symlinks still gets that hook.
    """

    def finalize_options(self) -> None:
        """Describe the project as a src layout, for which setuptools writes a plain ``.pth`` file."""
        link = Path(".editable/coord")
        if link.is_symlink() and (link / "recipes/__init__.py").exists():  # Git for Windows may create unusable links
            self.distribution.package_dir = {"": ".editable"}
        super().finalize_options()


own = find_packages(include=["coord", "coord.*"], exclude=["coord.recipes*", "coord.integrations*"])  # symlinks
mapped = find_packages(include=["recipes*", "integrations*"])
setup(packages=[*own, *(f"coord.{name}" for name in mapped)], cmdclass={"editable_wheel": EditableWheel})
