"""Runs moto's server with an SQS backend that tolerates concurrent requests.

moto changes a queue without a lock, so parallel deletes restore each other's messages. Its long poll spins on a FIFO queue
and does not notice when a group becomes free.
"""

import importlib
import threading
import time
from collections.abc import Callable
from typing import Any

LOCK = threading.RLock()
BACKEND = importlib.import_module("moto.sqs.models").SQSBackend


def locked(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        with LOCK:
            return method(*arguments, **keywords)

    return call


short_poll = locked(BACKEND.receive_message)


def long_poll(backend: Any, queue: str, count: int, wait: int, *arguments: Any) -> Any:
    deadline = time.monotonic() + wait
    while not (messages := short_poll(backend, queue, count, 0, *arguments)) and time.monotonic() < deadline:
        time.sleep(0.05)
    return messages


BACKEND.receive_message = long_poll
for name in ("send_message", "delete_message_batch", "change_message_visibility_batch", "purge_queue"):
    setattr(BACKEND, name, locked(getattr(BACKEND, name)))
importlib.import_module("moto.server").main()
