"""Which connections the server admits, and which it ends to make room."""

from functools import partial

from aspenfs.features.etcd.service.clients import HOST_CONNECTIONS_MAX, EtcdClients


def test_a_host_has_a_bound_unless_it_is_this_one():
    clients = EtcdClients(4096, is_checked=False)
    for remote, is_bounded in (("2001:db8::{:x}", True), ("192.0.2.1", True), ("127.0.0.1", False)):
        first, *_ = [clients.admit(remote.format(n), list) for n in range(HOST_CONNECTIONS_MAX)]
        assert (clients.admit(remote.format(0), list) is None) == is_bounded
        clients.remove(first)
        assert clients.admit(remote.format(0), list)


def test_the_host_with_the_most_anonymous_connections_loses_its_oldest():
    clients, ended = EtcdClients(32, is_checked=True), []
    for number, host in enumerate("1222213"):
        client = clients.admit(f"192.0.2.{host}", partial(ended.append, number))
        if number == 1:
            client.mark_authenticated()
    assert ended == [2, 0]
