"""The bundled server starts from a snapshot taken by any etcd release."""

import pytest

import coord
from coord._wire import methods, rpc_pb2
from coord.errors import Compacted
from coord.server.config.server_config import ServerConfig
from coord.server.snapshot.restore import restore
from tests.support.raw_calls import raw_call
from tests.support.servers import running


def test_keys_leases_and_users_are_restored_without_history_and_alarms(fresh_server, tmp_path):
    """A snapshot of the server under test is restored into a new data directory for the bundled server. The key, its
    lease and the user must be there, but not the alarm or the key's old value.
    """

    def facts(client: coord.Client) -> list[object]:
        keys = [client.get("k"), client.lease.time_to_live(lease, keys=True).keys]
        return [*keys, client.auth.users()]

    with coord.connect(fresh_server().endpoint, timeout=20) as client:
        lease = client.lease.grant(600).id
        client.put("k", "old")
        client.put("k", "new", lease=lease)
        client.auth.add_user("ann")
        raw_call(client, methods.ALARM, rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE"))

        expected = facts(client)
        client.maintenance.snapshot(tmp_path / "snapshot")
    assert all(expected)

    restore(tmp_path / "snapshot", ServerConfig(data_dir=str(tmp_path / "data")))
    with running("bundled", data_dir=tmp_path / "data") as server, coord.connect(server.endpoint, timeout=20) as client:
        assert facts(client) == expected
        assert not client.maintenance.alarms()

        # Revision 2 is the put of "old".
        with pytest.raises(Compacted):
            client.get("k", revision=2)
