"""Certificates of a running cluster: renewed in time, signed by whoever leads, or by another CA."""

import datetime
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from aspenfs import errors
from aspenfs.cluster.peers import ca, credentials
from aspenfs.cluster.peers.ca import ClusterCa
from aspenfs.cluster.peers.certificate_manager import KEYS, RENEW, ROW_KEY, STATE, AuthorityRow, read_row
from aspenfs.cluster.peers.credentials import NodeCredentials
from aspenfs.host.state_directory import identity
from aspenfs.limits import CERTIFICATE_S
from aspenfs.state_machine.types import delete, put
from tests.cluster.peers.clusters import Member, Running, ShiftedClock, running_cluster
from tests.support.cluster.nodes import in_trio_without_leaks
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, trio_pause, until
from tests.support.wrong_clock import just_jumped


def keys_of(member: Member) -> list[bytes]:
    """Fingerprints of those in the file that the running node has taken up too."""
    held = [each.fingerprint for each in credentials.authorities(member.directory)]
    return held if tuple(held) == member.certificates.state().keys else []


def serial(member: Member) -> int:
    return member.network.credentials.certificate.serial_number


async def settled(running: Running) -> None:
    """All members are connected to each other."""
    everybody = set(running.members)
    for node, member in running.members.items():
        await until(lambda m=member, n=node: m.network.connected() == everybody - {n}, what="connected")  # type: ignore[misc]


@in_trio_without_leaks
async def test_the_cluster_knows_its_ca_from_the_start(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        found = read_row(running.cluster.store)
        assert found is not None
        assert found[0] == AuthorityRow(
            tuple(first.certificates.bundle), first.certificates.signing_fingerprint
        )
        await first.certificates.establish()
        assert read_row(running.cluster.store) == found


@in_trio_without_leaks
async def test_a_certificate_is_renewed_when_two_thirds_of_its_time_are_over(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        before = {member.id: serial(member) for member in (first, second)}
        running.clock.ahead_ns = int(CERTIFICATE_S * 0.6) * 10**9
        running.tell()
        await trio_pause(0.1)
        assert before == {member.id: serial(member) for member in (first, second)}
        running.clock.ahead_ns = int(CERTIFICATE_S * 0.7) * 10**9
        running.tell()
        # The first signs its own; the second, a learner, has the first sign it.
        await until(lambda: all(serial(member) != before[member.id] for member in (first, second)))
        for member in (first, second):
            shown = credentials.load(member.directory)
            assert shown is not None
            assert shown == member.network.credentials
            assert shown.name == member.network.credentials.name
            left_ns = ca.expires_ns(shown.certificate) - running.clock.time_ns()
            assert left_ns > int(CERTIFICATE_S * 0.9) * 10**9
        await settled(running)


@in_trio_without_leaks
async def test_a_member_whose_clock_has_just_jumped_keeps_its_certificate(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        before = serial(first)
        first.certificates._clock = just_jumped(running.clock)
        await first.certificates._renew(read_row(running.cluster.store)[0])
        assert serial(first) == before


@in_trio_without_leaks
async def test_nobody_gets_a_certificate_for_another(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        der = await second.network.request(1, RENEW, ca.request(ca.new_key(), "node 1"), timeout_s=DEADLINE_S)
        (certificate,) = ca.load_certificates([der])
        assert ca.name_of(certificate) == second.network.credentials.name
        for body in (None, b"", b"x" * 100, 7):
            with pytest.raises(errors.InvalidArgument):
                await second.network.request(1, RENEW, body, timeout_s=DEADLINE_S)
        with pytest.raises(errors.NotSupported, match="cannot sign"):
            await first.network.request(
                second.id, RENEW, ca.request(ca.new_key(), "node 1"), timeout_s=DEADLINE_S
            )


@in_trio_without_leaks
async def test_voters_get_the_key_of_the_ca_and_nobody_else(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        with pytest.raises(errors.AccessDenied, match="not a voter"):
            await second.network.request(1, KEYS, None, timeout_s=DEADLINE_S)
        assert not (second.directory / identity.CA_KEY_FILE).exists()
        running.cluster.voters.add(second.id)
        running.tell()
        await until(lambda: keys_of(second) == keys_of(first))
        assert (second.directory / identity.CA_KEY_FILE).stat().st_mode & 0o777 == 0o600
        running.cluster.leader = second.id
        joined = await running.join(await running.make_ticket(), "third")
        assert joined.identity.node_id in running.cluster.learners
        # Who is a voter no more gives it up, and goes on.
        running.cluster.leader = 1
        running.cluster.voters.remove(second.id)
        running.tell()
        await until(lambda: not second.certificates.state().keys)
        assert not (second.directory / identity.CA_KEY_FILE).exists()
        with pytest.raises(errors.NotSupported):
            second.certificates.check_signs()


@in_trio_without_leaks
async def test_the_last_key_is_not_given_up(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        running.cluster.voters.clear()  # a configuration misunderstood
        running.tell()
        await trio_pause(0.2)
        assert keys_of(first)
        running.cluster.voters.add(second.id)  # a voter that has no key either
        running.cluster.voters.discard(1)
        running.tell()
        await trio_pause(0.2)
        assert keys_of(first)


@in_trio_without_leaks
async def test_an_expired_cluster_of_voters_heals_itself(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        await running.found()
        second = await running.add("second", voter=True)
        await until(lambda: keys_of(second))
        directories = [member.directory for member in running.members.values()]
        for node in list(running.members):
            running.stop(node)
        # Certificates that ended an hour ago, as after a year in a cupboard.
        for directory in directories:
            (authority,) = credentials.authorities(directory)
            shown = credentials.load(directory)
            assert shown is not None
            key = credentials.node_key(directory)
            assert key is not None
            made_ns = running.clock.time_ns() - 7200 * 10**9
            old = ca.sign(authority, key.public_key(), shown.name, made_ns, 3600)
            credentials.install(directory, old, shown.bundle)
        for directory in directories:
            await running.start(directory)
        await settled(running)


@in_trio_without_leaks
async def test_a_voter_whose_clock_was_ahead_is_back_as_soon_as_it_is_right(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second", voter=True)
        await settled(running)
        await until(lambda: keys_of(second))
        before = serial(second)
        running.stop(second.id)
        clock = ShiftedClock()
        clock.ahead_ns = int(1.1 * CERTIFICATE_S) * 10**9
        second = await running.start(second.directory, clock)
        await until(lambda: serial(second) != before)

        def causes() -> list[str]:
            found = (first.network.peer_error(second.id), second.network.peer_error(1))
            return [error.cause for error in found if error is not None]

        says = f"has expired by the clock of node {second.id}"
        await until(
            lambda: len(causes()) == 2 and all(says in cause for cause in causes()), what="both name it"
        )
        clock.ahead_ns = 0
        await settled(running)


def of_an_earlier_release(shown: NodeCredentials, authority: ClusterCa, begins_ns: int) -> x509.Certificate:
    """The same certificate, but good from the moment at which release 0.1.0 made it."""
    certificate = shown.certificate
    builder = x509.CertificateBuilder(
        certificate.issuer,
        certificate.subject,
        certificate.public_key(),
        certificate.serial_number,
        datetime.datetime.fromtimestamp(begins_ns // 10**9, datetime.UTC),
        datetime.datetime.fromtimestamp(begins_ns // 10**9 + CERTIFICATE_S, datetime.UTC),
        list(certificate.extensions),
    )
    return builder.sign(authority.key, hashes.SHA256())


@in_trio_without_leaks
async def test_a_certificate_that_has_not_begun_is_taken_and_made_anew(tmp_path: Path) -> None:
    """As release 0.1.0 made them while a clock was ahead: nodes of that release refuse such a one."""
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")  # a learner: it must reach a voter to get another one
        await settled(running)
        running.stop(second.id)
        (authority,) = credentials.authorities(first.directory)
        shown = credentials.load(second.directory)
        assert shown is not None
        later = of_an_earlier_release(shown, authority, running.clock.time_ns() + 300 * 86_400 * 10**9)
        credentials.install(second.directory, later, shown.bundle)
        second = await running.start(second.directory)
        await settled(running)
        await until(lambda: second.network.credentials.certificate.not_valid_before_utc.timestamp() == 0)


@in_trio_without_leaks
async def test_a_learner_takes_no_certificate_that_a_clock_far_behind_made(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        before = serial(second)
        running.stop(1)
        clock = ShiftedClock()
        clock.ahead_ns = -2 * CERTIFICATE_S * 10**9
        first = await running.start(first.directory, clock)
        await settled(running)
        (certificate,) = ca.load_certificates(
            [await second.network.request(1, RENEW, ca.request(ca.new_key(), "node"), timeout_s=DEADLINE_S)]
        )
        with pytest.raises(errors.InvalidArgument, match="clock"):
            second.certificates._read_renewed(ca.der(certificate))
        assert serial(second) == before


# --- rotation ---


@in_trio_without_leaks
async def test_a_rotation_replaces_the_ca_under_running_links(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second", voter=True)
        third = await running.add("third")
        await settled(running)
        await until(lambda: keys_of(second))
        old = first.certificates.signing_fingerprint
        old_ticket = await running.make_ticket()
        lines: list[str] = []
        await first.certificates.rotate(lines.append)
        new = first.certificates.signing_fingerprint
        assert new != old
        for member in (first, second, third):
            assert member.certificates.state() == ((new,), new, (new,) if member is not third else ())
            assert credentials.load(member.directory) == member.network.credentials
        assert keys_of(first) == keys_of(second) == [new]
        assert not (third.directory / identity.CA_KEY_FILE).exists()
        await settled(running)
        assert lines[0] == "creating a new CA"
        # Tickets name the CA that they were made under.
        with pytest.raises(errors.ForeignCluster, match="the CA has been rotated"):
            await running.join(old_ticket, "fourth")
        await running.add("fourth")
        await settled(running)


@in_trio_without_leaks
async def test_a_rotation_waits_for_a_member_that_is_away_and_goes_on(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        running.stop(second.id)
        lines: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.certificates.rotate, lines.append)
            await until(lambda: any(f"`aspen member remove n{second.id}`" in line for line in lines))
            assert f"n{second.id} to trust the new CA; " in lines[-1]
            await trio_pause(0.5)
            nursery.cancel_scope.cancel()
        found = read_row(running.cluster.store)
        assert found is not None
        assert len(found[0].certificates) == 2
        assert found[0].signing == ca.fingerprint(found[0].certificates[0])
        second = await running.start(second.directory)
        await settled(running)
        await first.certificates.rotate(lines.append)
        new = first.certificates.signing_fingerprint
        assert first.certificates.state().trusted == second.certificates.state().trusted == (new,)


@in_trio_without_leaks
@long_only
async def test_a_rotation_whose_new_key_was_lost_begins_anew(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second", voter=True)
        await settled(running)
        await until(lambda: keys_of(second))
        found = read_row(running.cluster.store)
        assert found is not None
        lost = ca.new_authority("demo", running.clock.time_ns()).certificate
        await first.certificates._write_row(
            AuthorityRow((*found[0].certificates, lost), found[0].signing), found[1]
        )
        lines: list[str] = []
        await second.certificates.rotate(lines.append)
        assert "the new CA was lost with the node that created it: creating another one" in lines
        new = first.certificates.signing_fingerprint
        assert new not in (ca.fingerprint(lost), found[0].signing)
        assert first.certificates.state().trusted == second.certificates.state().trusted == (new,)


@in_trio_without_leaks
async def test_of_two_rotations_at_once_one_gives_way(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second", voter=True)
        await settled(running)
        await until(lambda: keys_of(second))
        results: list[str] = []

        async def rotate(member: Member) -> None:
            try:
                await member.certificates.rotate(lambda line: None)
            except errors.Conflict:
                results.append("gave way")
            else:
                results.append("done")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(rotate, first)
            nursery.start_soon(rotate, second)
        assert "done" in results
        new = first.certificates.signing_fingerprint
        assert first.certificates.state() == second.certificates.state() == ((new,), new, (new,))
        await settled(running)


@in_trio_without_leaks
async def test_a_member_answers_about_its_state_and_nonsense_is_no_state(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        second = await running.add("second")
        await settled(running)
        answer = await second.network.request(1, STATE, None, timeout_s=DEADLINE_S)
        assert answer == tuple(first.certificates.state())

        async def nonsense(peer: int, body: object) -> object:
            return (1, 2, 3)

        second.network.handlers[STATE] = nonsense
        assert not await first.certificates._fulfils(second.id, lambda state, voter: True)


@in_trio_without_leaks
async def test_a_founder_signs_but_does_not_rotate_before_its_ca_is_in_the_store(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        await running.cluster.store.txn([], [delete(ROW_KEY)])
        first.certificates.check_signs()
        with pytest.raises(errors.NotSupported, match="no CA yet"):
            await first.certificates.rotate(lambda line: None)


@in_trio_without_leaks
async def test_a_learner_has_no_keys_to_give_and_gets_no_certificate_once_removed(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first, second = await running.found(), await running.add("second")
        with pytest.raises(errors.NotSupported, match=f"does not have {identity.CA_KEY_FILE}"):
            await second.network.handlers[KEYS](first.id, None)
        running.cluster.write(second.id, running.cluster.table()[second.id]._replace(state="removed"))
        request = ca.request(ca.keys_pem([credentials.make_node_key(second.directory)]), "second")
        with pytest.raises(errors.AccessDenied, match="not a member"):
            await first.network.handlers[RENEW](second.id, request)


@in_trio_without_leaks
async def test_a_renewed_certificate_that_names_another_node_is_not_installed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_cluster(tmp_path) as running:
        first, second = await running.found(), await running.add("second")
        await settled(running)
        before, renew = serial(second), first.network.handlers[RENEW]
        first.network.handlers[RENEW] = lambda peer, request: renew(first.id, request)
        running.clock.ahead_ns = CERTIFICATE_S * 10**9 * 3 // 4
        second.certificates.stir()
        await until(lambda: "the received certificate is for another node" in caplog.text)
        assert serial(second) == before


@in_trio_without_leaks
async def test_a_rotation_that_another_overtakes_gives_way_and_is_resumed_with_the_same_ca(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.cluster.peers.certificate_manager._RETRY_S", 0.01)
    async with running_cluster(tmp_path) as running:
        first, cluster, lines = await running.found(), running.cluster, list[str]()
        cluster.write(2, away := cluster.table()[1]._replace(addresses=()))

        async def overtaken() -> None:
            with pytest.raises(errors.Conflict, match="another rotation"):
                await first.certificates.rotate(lines.append)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(overtaken)
            await until(lambda: any("waiting for n2 to trust the new CA" in line for line in lines))
            both = tuple(first.certificates.bundle)
            new = ca.fingerprint(both[-1])
            await cluster.store.txn([], [put(ROW_KEY, AuthorityRow(both, new).pack())])
        cluster.write(2, away._replace(state="removed"))
        await first.certificates.rotate(lines.append)
        await until(lambda: first.certificates.state() == ((new,), new, (new,)))
