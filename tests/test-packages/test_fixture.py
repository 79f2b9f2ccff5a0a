"""The wheel's fixtures, with a client of etcd from PyPI."""

import time

import pytest
from etcd3gw import client
from etcd3gw.exceptions import Etcd3Exception
from quorate import Server, ServerError


def connect(server, **tls):
    return client(host=server.host, port=server.port, api_path="/v3/", **tls)


def test_lease_of_an_hour_expires(quorate_server):
    etcd = connect(quorate_server)
    etcd.put("lock", "mine", lease=etcd.lease(ttl=3600))
    began = time.monotonic()
    quorate_server.advance(3600)
    print(f"advanced in {time.monotonic() - began:.4f} s")
    assert etcd.get("lock") == []


def test_lost_response_hides_a_write(quorate_cluster):
    etcd = connect(quorate_cluster)
    quorate_cluster.checkpoint()
    quorate_cluster.inject(method="Put", prefix="volumes/", lose_response=True)
    with pytest.raises(Etcd3Exception) as raised:
        etcd.put("volumes/a", "stored")
    assert "etcdserver: request timed out" in raised.value.detail_text
    assert etcd.get("volumes/a") == [b"stored"]
    quorate_cluster.restore()
    assert connect(quorate_cluster).get("volumes/a") == []


def test_mutual_tls():
    with Server(mutual_tls=True) as server:
        etcd = connect(server, protocol="https", ca_cert=server.ca_file, cert_cert=server.cert_file, cert_key=server.key_file)
        # Otherwise REQUESTS_CA_BUNDLE would replace the CA.
        etcd.session.trust_env = False
        assert etcd.put("key", "value")


def test_mistakes_raise(quorate_server):
    with pytest.raises(ServerError, match="there is no method"):
        quorate_server.inject(method="Get", error="no leader")
    with pytest.raises(ServerError, match="exited with 2"):
        Server(members=0)


def test_one_login_survives_2000_resets():
    with Server(root_password="secret") as server:
        etcd = connect(server)
        login = etcd.post(etcd.get_url("/auth/authenticate"), json={"name": "root", "password": "secret"})
        etcd.session.headers["Authorization"] = login["token"]
        for _ in range(2000):
            server.reset()
            assert etcd.create("key", "value")


def test_every_control_has_a_method(quorate_cluster):
    server = quorate_cluster
    lease = connect(server).lease(ttl=3600)
    server.expire(lease.id)
    assert lease.ttl() == -1
    assert server.move_leader(1) == 1
    server.partition(1)
    assert server.status()["leader"] in (0, 2)
    server.heal()
    server.inject(member=2, error="no leader")
    server.inject(method="Watch", error="no leader", end_streams=True)
    assert connect(server).put("key", "value")
    assert server.status()["pending_faults"] == 1
    server.clear_faults()
    assert server.compact() == 2
    server.set_no_space()
    server.stop_member(2)
    server.start_member(2)
    server.drop_connections()
    server.lose_quorum()
    assert server.status()["leader"] is None
    server.restore_quorum()
