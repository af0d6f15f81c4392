"""Settings shared by all shop processes. Change them at runtime with `coord put /shop/discount 10`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Settings:
    """Return the configuration under /shop/, with its defaults."""

    discount: int = 0  # per cent
