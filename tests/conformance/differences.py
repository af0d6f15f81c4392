"""Intentional differences between the servers. This table is the only place for expected failures.

The bundled server follows the latest etcd. A test whose result depends on the server takes the expected result from
this table (the ``expected`` fixture), which ``pytest -v`` prints at the end of a run. ``CRASH`` marks requests that
would crash a server. Tests that send them are marked ``unsafe``.
"""

from typing import Any, NamedTuple

CRASH = sentinel("CRASH")


class Difference(NamedTuple):
    """A case whose result depends on the server.

    Attributes:
        case: The name by which tests look the case up.
        bundled: The result on the bundled server, and on any server not listed in `others`.
        others: Results that differ, by server type.
        why: The difference in full sentences, for the page on compatibility. Related cases may share one text.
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


_NEGATIVE_START = (
    "Before 3.4.38, etcd accepts a watch with a negative `start_revision` and then cancels it, instead of refusing it."
)

_PROGRESS = (
    "A client can ask up to which revision its watches have received all changes. Before 3.4.25, etcd responds even "
    "if the client has no watch, or has one that starts at a future revision. Later releases do not respond then."
)

_SLOW_JSON = (
    "The JSON API refuses a request with more than 20,000 values, and a request of over 64 KiB for a streaming "
    "call. Converting such requests would delay other clients, so send them with gRPC."
)

_SINCE_36 = "etcd34", "etcd35"  # servers with the old behavior
_ALL = (*_SINCE_36, "etcd36", "etcd37")

DIFFERENCES: tuple[Difference, ...] = (
    Difference(
        "token without authentication",
        "rejected",
        dict.fromkeys(_ALL, "ignored"),
        'While authentication is disabled, a gRPC request with a login token gets "invalid auth token", so that a '
        "client stores nothing on a server that has lost its users. After `auth disable`, coord's client and etcd's "
        "Go client drop their tokens by themselves. etcd ignores the token.",
        ("/etcdserverpb.Auth/AuthDisable",),
    ),
    Difference(
        "ids after losing the data",
        "new",
        dict.fromkeys(_ALL, "same"),
        "If you start a server again without its data, `MemberList` shows new member and cluster IDs. etcd gets "
        "the same IDs again, because it derives them from its URLs.",
        ("/etcdserverpb.Cluster/MemberList",),
    ),
    Difference(
        "range: unknown sort_order",
        "refused",
        dict.fromkeys(_SINCE_36, "ignored"),
        "Before 3.6, etcd ignores an invalid `sort_order` in a read, instead of refusing the request.",
    ),
    Difference(
        "range: unknown sort_target",
        "refused",
        dict.fromkeys(_SINCE_36, CRASH),
        "Before 3.6, etcd crashes if a read has an invalid `sort_target`.",
    ),
    Difference(
        "range: lease of a keys-only read",
        "missing",
        dict.fromkeys(("etcd34", "etcd35", "etcd36"), "there"),
        "Before 3.7, a read that asks for keys without their values (`keys_only`) also returns each key's lease.",
    ),
    Difference("watch: negative start_revision", "one reply", {"etcd34": "two replies"}, _NEGATIVE_START),
    Difference(
        "watch: negative start_revision, never compacted",
        "refused",
        {"etcd34": "created"},
        _NEGATIVE_START,
    ),
    Difference("watch: progress without watchers", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference("watch: progress after the last cancel", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference("watch: progress with a future watcher", "dropped", {"etcd34": "answered"}, _PROGRESS),
    Difference(
        "alarm: unknown type",
        "told",
        {"etcd35": CRASH},
        "If a client raises an alarm of an unknown type, etcd 3.5 crashes when it is next asked for its status.",
    ),
    Difference(
        "lock: lease ends while waiting",
        "refused",
        {"etcd34": "acquired"},
        "If the lease of a waiting `Lock` call ends, etcd 3.4 later reports that the caller has acquired the lock, "
        "although another caller can hold it too. coord's own locks do not use this call.",
    ),
    Difference(
        "election: lease ends while waiting",
        "refused",
        dict.fromkeys(_ALL, "elected"),
        "If the lease of a waiting `Campaign` call ends, the call fails. etcd later reports that candidate as "
        "elected, so two candidates can believe that they lead. coord's own elections do not use this call.",
        ("/v3electionpb.Election/Campaign",),
    ),
    Difference(
        "alarm: header",
        "filled",
        {"etcd34": "missing"},
        "In etcd 3.4, the response to `Alarm` lacks the cluster ID and the revision, which other responses have in "
        "their field `header`.",
    ),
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
        "Before 3.7, etcd lacks the call `RangeStream`. etcd 3.4 also lacks `AuthStatus` and `Downgrade`.",
    ),
    Difference(
        "learner: refusal",
        "FAILED_PRECONDITION",
        dict.fromkeys(_SINCE_36, "UNAVAILABLE"),
        "A learner is a new member that does not vote yet. Before 3.6, it refuses requests with the error code "
        "UNAVAILABLE instead of FAILED_PRECONDITION.",
    ),
    Difference(
        "learner: snapshot",
        "answered",
        {"etcd34": "refused"},
        "In etcd 3.4, you cannot save a snapshot from a learner.",
    ),
    Difference(
        "token: from before a loss of data",
        "answered",
        {"etcd34": "delayed"},
        "If etcd 3.4 has lost its data, it does not respond to a client that logged in before. The client's calls can "
        "keep timing out until you restart it.",
    ),
    Difference(
        "downgrade: begin",
        "INVALID_ARGUMENT",
        {"etcd34": "UNIMPLEMENTED", "etcd35": "UNAVAILABLE", "etcd36": "accepted", "etcd37": "accepted"},
        "The call `Downgrade` prepares an etcd cluster for an older release of etcd. coord refuses that with "
        "INVALID_ARGUMENT, because all of its releases so far use the same storage format.",
        ("/etcdserverpb.Maintenance/Downgrade",),
    ),
    Difference(
        "hash: after a change of roles",
        "same",
        dict.fromkeys(_ALL, "different"),
        "`Hash` and `HashKV` return checksums, with which you can compare the data of two members. In coord, both "
        "cover only the keys and their values. In etcd, the result of `Hash` also changes when you change a role.",
        ("/etcdserverpb.Maintenance/Hash",),
    ),
    Difference(
        "hash of keys: at the revision of a compaction",
        "computed",
        {"etcd34": "refused", **dict.fromkeys(("etcd35", "etcd36", "etcd37"), "remembered")},
        "Suppose that you compact the history up to revision 100, and then call `HashKV` with that revision. coord "
        "computes the checksum of the data that remains, whereas etcd returns one that it saved before the compaction.",
        ("/etcdserverpb.Maintenance/HashKV",),
    ),
    Difference(
        "http: addresses of its own",
        "served",
        {"etcd34": CRASH},
        "etcd 3.4.23 lacks the flag `--listen-client-http-urls`.",
    ),
    Difference(
        "http: /livez and /readyz", "served", {"etcd34": "missing"}, "Before 3.4.29, etcd lacks `/livez` and `/readyz`."
    ),
    Difference(
        "http: fields of an error",
        "code, message",
        dict.fromkeys(_SINCE_36, "code, error, message"),
        "Before 3.6, an error in the JSON API has the field `error` in addition to `code` and `message`.",
    ),
    Difference(
        "http: unknown URL, GET of a call",
        "404, 501",
        dict.fromkeys(_SINCE_36, "404, 405"),
        "Before 3.6, the JSON API responds to a GET request with status 405 instead of 501.",
    ),
    Difference(
        "http: web page, loopback address",
        "refused",
        dict.fromkeys(_ALL, "answered"),
        "On a loopback address, the server refuses HTTP requests that come from web pages, because any page that you "
        "visit could otherwise change your data. To allow a page, use `--cors` and `--host-whitelist`.",
        ("/v3/…",),
    ),
    Difference(
        "http: malformed request of a stream",
        "refused",
        dict.fromkeys(_ALL, "ignored"),
        "If a streaming call of the JSON API gets a malformed request, the server responds with an error. etcd "
        "ignores the request.",
        ("/v3/…",),
    ),
    *(
        Difference(f"http: {case}", "refused", dict.fromkeys(_ALL, "answered"), _SLOW_JSON, ("/v3/…",))
        for case in ("request of a stream above 64 KiB", "request with more than 20,000 JSON values")
    ),
    Difference(
        "http: WebSocket",
        "refused",
        dict.fromkeys(_ALL, "accepted"),
        "The JSON API does not accept WebSockets. Its streaming calls work over plain HTTP.",
        ("/v3/…",),
    ),
)

BY_CASE = {difference.case: difference for difference in DIFFERENCES}
