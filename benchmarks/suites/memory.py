"""The memory use and restart time of one member with a million keys, compared with etcd."""

import re
import time
from collections import deque
from functools import partial
from pathlib import Path

import grpc

from benchmarks.measuring import SERVERS, Figure, Run, Sample
from benchmarks.programs import etcd_version
from coord._wire import methods, rpc_pb2
from tests.support.servers import ServerProcess, running

KEYS = 1_000_000
VALUE = b"v" * 256
PUTS_PER_TXN = 128  # etcd's limit
CONCURRENT_TXNS = 8
TIMEOUT = 60


def measure(run: Run) -> None:
    run.versions["etcd"] = etcd_version()
    keys = run.size(KEYS)
    run.compare(f"{keys:,} keys", {name: partial(fill, kind, keys) for name, kind in SERVERS.items()}, rounds=1)


def fill(kind: str, keys: int) -> Sample:
    with running(kind) as server:
        load(server, keys)
        loaded = memory(server, f"after writing {keys:,} keys")
        server.kill()
        started = time.monotonic()
        server.start(wait=False).wait_ready(TIMEOUT)
        restart = time.monotonic() - started
        return {**loaded, **memory(server, "after a restart"), Figure("restart after kill -9", "s"): restart}


def load(server: ServerProcess, keys: int) -> None:
    with grpc.insecure_channel(server.target) as channel:
        txn = channel.unary_unary(methods.KV_TXN.path, rpc_pb2.TxnRequest.SerializeToString)
        pending: deque[grpc.Future] = deque()
        for first in range(0, keys, PUTS_PER_TXN):
            request = rpc_pb2.TxnRequest()
            for number in range(first, min(first + PUTS_PER_TXN, keys)):
                put = request.success.add().request_put
                put.key, put.value = b"/bench/millions/%08d" % number, VALUE
            if len(pending) == CONCURRENT_TXNS:
                pending.popleft().result()
            pending.append(txn.future(request, timeout=TIMEOUT))
        for call in pending:
            call.result()


def memory(server: ServerProcess, when: str) -> Sample:
    status = Path(f"/proc/{server.pid}/status").read_text()
    kibibytes = dict(re.findall(r"(\w+):\s+(\d+) kB", status))
    return {
        Figure(f"anonymous memory {when}", "MiB"): int(kibibytes["RssAnon"]) / 1024,
        Figure(f"resident memory {when}", "MiB"): int(kibibytes["VmRSS"]) / 1024,
    }
