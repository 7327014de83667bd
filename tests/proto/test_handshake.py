"""The handshake: what two ends agree on, and that nothing else binds a connection (C3)."""

import itertools
import random
from unittest.mock import Mock

import pytest

from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto import peer
from gradsum.proto.ciphers import AEGIS, AES_GCM
from gradsum.proto.handshake import Terms, check_permit, create_endpoints, issue_permit
from gradsum.proto.tables import Granted
from gradsum.proto.transport.acceptor import Acceptor
from tests.proto.channels import damage, make_permit

CHOICES = (AEGIS, AES_GCM), (AEGIS,), (AES_GCM,)
ALL_TERMS = list(itertools.starmap(Terms, itertools.product((False, True), (False, True), CHOICES)))
STRICT = Terms(True, True, (AES_GCM,))


def test_a_permit_meets_the_terms_of_both_ends_or_is_refused_by_name():
    for own, asked in itertools.product(ALL_TERMS, repeat=2):
        permit = issue_permit(own, asked)
        assert bool(permit.cipher) == (own.encrypt or asked.encrypt)
        assert permit.checksum == (own.checksum or asked.checksum)
        common = [
            each for each in (AEGIS, AES_GCM) if each in own.ciphers and each in asked.ciphers
        ]
        if common or not permit.cipher:
            check_permit(permit, asked, 1, "server 3")
            assert permit.cipher in ("", *common[:1])
        else:
            with pytest.raises(ConfigError, match=f"server 3 requires .*{own.ciphers[0]}"):
                check_permit(permit, asked, 1, "server 3")


@pytest.mark.parametrize(
    "change",
    [
        {"cipher": ""},
        {"checksum": False},
        {"tickets": ()},
        {"tickets": make_permit(3).tickets},
        {"tickets": (make_permit().tickets[0]._replace(up=b""),)},
    ],
)
def test_a_weaker_or_malformed_permit_is_refused(change):
    permit = issue_permit(STRICT, STRICT, 2)
    check_permit(permit, STRICT, 2, "server 3")
    with pytest.raises(ProtocolError, match="server 3 does not match"):
        check_permit(permit._replace(**change), STRICT, 2, "server 3")


def test_a_mutated_accept_is_refused_or_as_strong_as_the_terms():
    rng, accepted = random.Random(0), 0
    intact = peer.encode_handshake(peer.Accept(issue_permit(STRICT, STRICT), False))
    for _ in range(3000):
        raw, at = bytearray(intact), rng.randrange(len(intact))
        raw[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        try:
            permit = peer.decode_envelope(bytes(raw)).records[0].permit
            check_permit(permit, STRICT, 1, "server")
        except ProtocolError, ConfigError:
            continue
        (endpoint,) = create_endpoints(permit, accepts=False)
        assert endpoint.outgoing.state[0] == endpoint.incoming.state[0] == AES_GCM
        accepted += 1
    assert 0 < accepted < 3000


def test_a_proof_is_valid_once_for_one_connection_and_direction():
    worker, server = (create_endpoints(make_permit(2), accepts=each) for each in (False, True))
    for wrong in (server[0].proof, worker[1].proof, *damage(worker[0].proof)):
        with pytest.raises(ProtocolError, match="connection has failed authentication"):
            server[0].verify_proof(wrong)
    server[0].verify_proof(worker[0].proof)
    with pytest.raises(ProtocolError, match="connection has failed authentication"):
        server[0].verify_proof(worker[0].proof)


def test_secrets_are_not_printed():
    permit = issue_permit(STRICT, STRICT)
    for message in (peer.Accept(permit, False), Granted("id", 1, permit)):
        assert not any(repr(secret)[2:-1] in repr(message) for secret in permit.tickets[0])


@pytest.mark.parametrize("seed", range(20))
def test_only_the_proof_of_a_redeemed_ticket_binds_a_connection(seed):
    """Runs random calls against a model that has the state of each ticket."""
    rng, pipe, routes = random.Random(seed), Mock(), itertools.count()
    pipe.find_descriptor.return_value = -1
    acceptor, states, dialers, bound = Acceptor(pipe, None), {}, {}, {}
    for step in range(300):
        if not dialers or rng.random() < 0.1:
            permit = issue_permit(STRICT, STRICT, rng.randint(1, 2), rng.randbytes)
            acceptor.admit(step, create_endpoints(permit, accepts=True))
            for index, endpoint in enumerate(create_endpoints(permit, accepts=False)):
                dialers[step, index], states[step, index] = endpoint, "issued"
        place, route = rng.choice(list(dialers)[-6:]), b"%d" % next(routes)
        endpoint, state = dialers[place], states[place]
        pipe.reset_mock()
        match rng.choices(("redeem", "prove", "forge", "release"), (4, 4, 6, 1))[0]:
            case "redeem":
                assert not acceptor.redeem_ticket(rng.choice(list(damage(endpoint.ticket))))
                assert acceptor.redeem_ticket(endpoint.ticket) == (state == "issued")
                states[place] = "redeemed" if state == "issued" else state
            case "prove" if state == "redeemed":
                assert acceptor.bind(route, endpoint.proof, None) == place
                endpoint.verify_proof(pipe.send.call_args.args[0])
                states[place], bound[route] = "bound", place
            case "prove":
                assert acceptor.bind(route, endpoint.proof, None) is None
            case "forge":
                assert acceptor.bind(route, endpoint.proof, memoryview(b"body")) is None
                forged = rng.choice((*damage(endpoint.proof), endpoint._expected))
                try:
                    assert acceptor.bind(route, forged, None) is None
                except ProtocolError:
                    assert state == "redeemed"
                pipe.send.assert_not_called()
            case "release" if state != "released":
                acceptor.release(place[0], 0.0)
                states |= {each: "released" for each in states if each[0] == place[0]}
                bound = {key: each for key, each in bound.items() if each[0] != place[0]}
        assert acceptor.bound == bound
    assert "bound" in states.values()
