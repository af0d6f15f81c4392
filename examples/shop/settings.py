"""Settings shared by all shop processes. Change them at runtime with `coord put /shop/discount 10`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """The settings stored under /shop/, with their defaults."""

    discount: int = 0  # percent
