"""Importing this module makes kombu's filesystem broker reliable.

kombu creates a message's file before writing to it. A worker that reads it in between crashes with a JSONDecodeError,
and the message is lost.
"""

import uuid
from pathlib import Path
from time import monotonic_ns
from typing import Any

from kombu.transport.filesystem import Channel
from kombu.utils.json import dumps


def put(self: Any, queue: str, payload: object, **_: object) -> None:
    """Write the file under a temporary name and rename it when it is complete."""
    file = Path(self.data_folder_out, f"{monotonic_ns():020}_{uuid.uuid4()}")
    file.write_text(dumps(payload))
    file.rename(f"{file}.{queue}.msg")


Channel._put = put
