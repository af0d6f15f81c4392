"""The etcd version that the server reports to clients, and the version of its data."""

ETCD_VERSION = "3.7.5"
"""Reported wherever etcd reports its own version. etcd's clients use it to decide which features are available."""

STORAGE_VERSION = "3.7.0"

DATA_VERSION = 4
"""The newest log entry and storage format that this server supports.

Version 2 added users, roles and the v2 API. Version 3 added the founding record, and members that join or are replaced
by themselves. Version 4 added the times of revisions.

Increment it for any change that an older server would misread, and record the change in `backend.BUCKET_FORMATS`.
Each member reports its version when it connects to another. A server with a higher version must keep its new entries
out of the log until all members have reported that version, because an unknown entry stops a member.
"""
