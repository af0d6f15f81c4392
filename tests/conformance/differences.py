"""Intentional differences between the servers. This table is the only place for expected failures.

The bundled server follows the latest etcd. A test whose result depends on the server takes the expected result from
this table (the ``expected`` fixture), which ``pytest -v`` prints at the end of a run. ``CRASH`` marks requests that
would crash a server. Tests that send them are marked ``unsafe``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

CRASH = object()


class Difference(NamedTuple):
    """A case whose result depends on the server.

    Attributes:
        case: The name by which tests look the case up.
        bundled: The result on the bundled server, and on any server not listed in `others`.
        others: Results that differ, by server type.
        why: The etcd release that changed the behavior, or what differs here.
        about: Methods and URLs for which the bundled server differs from the latest etcd.
    """

    case: str
    bundled: Any
    others: dict[str, Any]
    why: str
    about: tuple[str, ...] = ()

    def answer(self, kind: str) -> Any:
        """Return the result for this server type."""
        return self.others.get(kind, self.bundled)


_PROGRESS = "since 3.4.25, dropped unless the stream has watchers and all of them are synced"

_SLOW_JSON = "converting it would delay other clients; gRPC has no such limit"

_SINCE_36 = "etcd34", "etcd35"  # servers with the old behavior
_ALL = (*_SINCE_36, "etcd36", "etcd37")

DIFFERENCES: tuple[Difference, ...] = (
    Difference(
        "ids after losing the data",
        "new",
        dict.fromkeys(_ALL, "same"),
        "random, not hashes of the peer URLs",
        ("/etcdserverpb.Cluster/MemberList",),
    ),
    Difference("range: unknown sort_order", "refused", dict.fromkeys(_SINCE_36, "ignored"), "checked since 3.6"),
    Difference("range: unknown sort_target", "refused", dict.fromkeys(_SINCE_36, CRASH), "checked since 3.6"),
    Difference(
        "range: lease of a keys-only read",
        "missing",
        dict.fromkeys(("etcd34", "etcd35", "etcd36"), "there"),
        "since 3.7, served from the index, which does not store leases",
    ),
    Difference("watch: negative start_revision", "one reply", {"etcd34": "two replies"}, "changed in 3.4.38"),
    Difference(
        "watch: negative start_revision, never compacted",
        "refused",
        {"etcd34": "created"},
        "refused since 3.4.38; previously cancelled with compact_revision -1",
    ),
    Difference("watch: progress without watchers", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference("watch: progress after the last cancel", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference("watch: progress with a future watcher", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference("alarm: unknown type", "told", {"etcd35": CRASH}, "3.5 panics on a status request"),
    Difference("lock: lease ends while waiting", "refused", {"etcd34": "acquired"}, "checked since 3.5"),
    Difference(
        "election: lease ends while waiting",
        "refused",
        dict.fromkeys(_ALL, "elected"),
        "the next candidate is elected too",
        ("/v3electionpb.Election/Campaign",),
    ),
    Difference("alarm: header", "filled", {"etcd34": "missing"}, "filled since 3.5"),
    Difference(
        "methods: not served",
        frozenset(),
        {
            "etcd34": frozenset(
                {
                    "/etcdserverpb.KV/RangeStream",
                    "/etcdserverpb.Maintenance/Downgrade",
                    "/etcdserverpb.Auth/AuthStatus",
                }
            ),
            "etcd35": frozenset({"/etcdserverpb.KV/RangeStream"}),
            "etcd36": frozenset({"/etcdserverpb.KV/RangeStream"}),
            "etcd37": frozenset(),
        },
        "older releases return UNIMPLEMENTED for newer methods",
    ),
    Difference("learner: refusal", "FAILED_PRECONDITION", dict.fromkeys(_SINCE_36, "UNAVAILABLE"), "changed in 3.6"),
    Difference(
        "learner: snapshot",
        "answered",
        {"etcd34": "refused"},
        "allowed since 3.5",
    ),
    Difference(
        "downgrade: begin",
        "INVALID_ARGUMENT",
        {"etcd34": "UNIMPLEMENTED", "etcd35": "UNAVAILABLE", "etcd36": "accepted", "etcd37": "accepted"},
        "there is no older format to downgrade to; 3.5.36 begins, but never responds",
        ("/etcdserverpb.Maintenance/Downgrade",),
    ),
    Difference(
        "hash: after a change of roles",
        "same",
        dict.fromkeys(_ALL, "different"),
        "the hash covers only the keys, like HashKV",
        ("/etcdserverpb.Maintenance/Hash",),
    ),
    Difference(
        "hash of keys: at the revision of a compaction",
        "computed",
        {"etcd34": "refused", **dict.fromkeys(("etcd35", "etcd36", "etcd37"), "remembered")},
        "etcd hashes all keys during each compaction, which would take too long in Python",
        ("/etcdserverpb.Maintenance/HashKV",),
    ),
    Difference("http: addresses of its own", "served", {"etcd34": CRASH}, "3.4.23 does not have these flags"),
    Difference("http: /livez and /readyz", "served", {"etcd34": "missing"}, "served since 3.4.29"),
    Difference(
        "http: fields of an error", "code, message", dict.fromkeys(_SINCE_36, "code, error, message"), "changed in 3.6"
    ),
    Difference("http: unknown URL, GET of a call", "404, 501", dict.fromkeys(_SINCE_36, "404, 405"), "changed in 3.6"),
    Difference(
        "http: web page, loopback address",
        "refused",
        dict.fromkeys(_ALL, "answered"),
        "any page that a user of the machine visits could change the data; see --cors and --host-whitelist",
        ("/v3/…",),
    ),
    Difference(
        "http: malformed request of a stream",
        "refused",
        dict.fromkeys(_ALL, "ignored"),
        "the client gets an error instead of waiting for a response",
        ("/v3/…",),
    ),
    *(
        Difference(f"http: {case}", "refused", dict.fromkeys(_ALL, "answered"), _SLOW_JSON, ("/v3/…",))
        for case in ("request of a stream above 64 KiB", "request with more than 20,000 JSON values")
    ),
    Difference(
        "http: WebSocket", "refused", dict.fromkeys(_ALL, "accepted"), "streams work with plain HTTP", ("/v3/…",)
    ),
)

BY_CASE = {difference.case: difference for difference in DIFFERENCES}
