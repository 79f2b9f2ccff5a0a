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
