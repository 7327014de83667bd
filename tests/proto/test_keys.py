"""Keys and the authenticator: who gets in, who does not, and what a folder must be like."""

from __future__ import annotations

import logging
import os
import socket as bsd
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import zmq

from gradsum.errors import ConfigError
from gradsum.proto.address import Address
from gradsum.proto.transport.authenticator import Authenticator
from gradsum.proto.transport.disconnects import Disconnects, Handshakes
from gradsum.proto.transport.keys import ROLES, Keys, generate, keys_of
from gradsum.proto.transport.sockets import bind_router, connect_dealer, new_context
from gradsum.settings.table import Settings
from tests.support.polling import until

LIMIT = 5_000  # ms
NOTHING = 400  # ms in which an admitted peer would long have been heard


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    generate(tmp_path / "keys")
    return tmp_path / "keys"


@contextmanager
def listening(folder: Path, role: str) -> Iterator[tuple[Any, Address, Authenticator]]:
    """A ROUTER that asks for keys."""
    context = new_context()
    authenticator = Authenticator(context, Keys(folder, role))
    router, address = bind_router(
        context, "127.0.0.1", 0, max_message=1000, authenticator=authenticator
    )
    try:
        yield router, address, authenticator
    finally:
        router.close(0)
        authenticator.close()
        context.term()


@contextmanager
def saying(address: Address, text: bytes, keys: Keys | None, to: str) -> Iterator[Any]:
    """A DEALER that has sent a message, or tries to."""
    context = new_context()
    dealer = connect_dealer(context, address, max_message=1000, keys=keys, to=to)
    dealer.send(text)
    try:
        yield dealer
    finally:
        context.destroy(0)


def test_keys_are_made_for_all_roles_and_secrets_for_their_owner_alone(tmp_path: Path) -> None:
    made = generate(tmp_path / "a" / "keys")
    assert len(made) == 2 * len(ROLES)
    for path in made:
        mode = stat.S_IMODE(path.stat().st_mode)
        assert mode == (0o600 if path.suffix == ".secret" else 0o644), path
    for role in ROLES:
        keys = Keys(tmp_path / "a" / "keys", role)
        assert keys.role_of(keys.public) == role
        assert keys.pinned(role) == keys.public
        assert keys.secret.decode() not in repr(keys)
    assert stat.S_IMODE((tmp_path / "a" / "keys").stat().st_mode) == 0o700


def test_keys_are_never_replaced(folder: Path) -> None:
    before = (folder / "worker.secret").read_bytes()
    with pytest.raises(ConfigError, match="exists"):
        generate(folder, ["worker"])
    assert (folder / "worker.secret").read_bytes() == before


@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (lambda f: (f / "worker.secret").chmod(0o640), "can be read by others"),
        (lambda f: (f / "worker.secret").unlink(), "No such file"),
        (lambda f: (f / "worker.secret").write_text("too short\n"), "holds no key"),
    ],
)
def test_an_invalid_or_world_readable_secret_is_refused(
    folder: Path, spoil: Any, said: str
) -> None:
    spoil(folder)
    with pytest.raises(ConfigError, match=said) as raised:
        keys_of(Settings(keys=str(folder)), "worker")
    assert raised.value.hint
    assert "worker.secret" in raised.value.message


@pytest.mark.parametrize(
    ("user", "group", "mode", "taken"),
    [
        (1000, 2000, 0o440, True),  # a pod that is not root's, with fsGroup
        (1000, 2000, 0o640, True),
        (1000, 2000, 0o460, False),
        (1000, 2000, 0o444, False),
        (1000, 3000, 0o440, False),  # a group of others
        (0, 2000, 0o440, True),
        (0, 2000, 0o640, False),
    ],
)
def test_a_secret_that_root_has_lent_to_a_group_of_the_process_is_taken(
    folder: Path, monkeypatch: pytest.MonkeyPatch, user: int, group: int, mode: int, taken: bool
) -> None:
    path = folder / "worker.secret"
    path.chmod(mode)
    mine = path.stat().st_gid
    monkeypatch.setattr(Path, "stat", lambda self, **_: _owned(os.stat(self), 0, 2000))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(os, "getegid", lambda: mine + 10_000)
    monkeypatch.setattr(os, "getgroups", lambda: [group])
    if taken:
        assert Keys(folder, "worker").secret
    else:
        with pytest.raises(ConfigError, match="can be read by others") as raised:
            Keys(folder, "worker")
        assert "chmod 600" in str(raised.value) and "fsGroup" in str(raised.value)


def _owned(info: os.stat_result, user: int, group: int) -> os.stat_result:
    fields = list(info)
    fields[stat.ST_UID], fields[stat.ST_GID] = user, group
    return os.stat_result(fields)


def test_keys_and_insecure_exclude_each_other(folder: Path) -> None:
    with pytest.raises(ConfigError, match="both set"):
        keys_of(Settings(keys=str(folder), insecure=True), "worker")
    assert keys_of(Settings(insecure=True), "worker") is None


@pytest.mark.parametrize(
    ("role", "to", "heard"),
    [
        ("worker", "coordinator", True),
        ("server", "coordinator", True),
        ("admin", "coordinator", True),
        ("coordinator", "coordinator", False),
        ("worker", "server", True),
        ("server", "server", False),
        ("admin", "server", False),
        ("coordinator", "server", False),
    ],
)
def test_each_role_reaches_the_roles_that_it_needs(
    folder: Path, role: str, to: str, heard: bool
) -> None:
    with listening(folder, to) as (router, address, authenticator):
        with saying(address, b"hello", Keys(folder, role), to):
            until(lambda: heard or authenticator.refused, what="the refusal")
            assert bool(router.poll(LIMIT if heard else NOTHING)) is heard
            if heard:
                frames = router.recv_multipart(copy=False)
                key_id = f"{role} {Keys(folder, role).public.decode()}"
                assert (frames[1].bytes, frames[1].get("User-Id")) == (b"hello", key_id)
            assert (authenticator.refused > 0) is not heard


def wrong_server(folder: Path, other: Path) -> Keys:
    """A worker that is allowed here, but expects another coordinator."""
    keys = Keys(folder, "worker")
    keys.folder = other
    return keys


@pytest.mark.parametrize("who", ["nobody", "stranger", "wrong server"])
def test_only_members_are_authenticated(folder: Path, tmp_path: Path, who: str) -> None:
    generate(tmp_path / "others")
    keys = {
        "nobody": None,
        "stranger": Keys(tmp_path / "others", "worker"),
        "wrong server": wrong_server(folder, tmp_path / "others"),
    }[who]
    with listening(folder, "coordinator") as (router, address, _):
        with saying(address, b"let me in", keys, "coordinator"):
            assert not router.poll(NOTHING)
            with saying(address, b"hello", Keys(folder, "worker"), "coordinator"):
                assert router.poll(LIMIT)
                assert router.recv_multipart()[1] == b"hello"
            assert not router.poll(NOTHING)


def test_silent_raw_connections_do_not_block_members(folder: Path) -> None:
    """CVE-2020-15166 was of this kind."""
    with listening(folder, "server") as (router, address, _):
        raw = [bsd.create_connection((address.host, address.port), 5.0) for _ in range(100)]
        try:
            raw[0].sendall(b"GET / HTTP/1.1\r\n\r\n")
            with saying(address, b"hello", Keys(folder, "worker"), "server"):
                assert router.poll(LIMIT)
        finally:
            for each in raw:
                each.close()


def test_a_key_whose_file_is_removed_is_not_admitted_any_more(folder: Path) -> None:
    with listening(folder, "coordinator") as (router, address, authenticator):
        keys = Keys(folder, "worker")
        with saying(address, b"one", keys, "coordinator"):
            assert router.poll(LIMIT)
            router.recv_multipart()
        (folder / "allowed" / "worker.public").unlink()
        with saying(address, b"two", keys, "coordinator"):
            until(lambda: authenticator.refused, what="the refusal")
            assert not router.poll(NOTHING)
        (folder / "allowed" / "worker-again.public").write_bytes(keys.public + b"\n")
        with saying(address, b"three", keys, "coordinator"):
            assert router.poll(LIMIT)
            assert router.recv_multipart()[1] == b"three"


def test_a_key_file_that_is_written_over_counts_as_it_is_now(folder: Path, tmp_path: Path) -> None:
    generate(tmp_path / "new")
    old, new = Keys(folder, "worker"), Keys(tmp_path / "new", "worker")
    new.folder = folder
    with listening(folder, "server") as (router, address, _):
        with saying(address, b"one", old, "server"):
            assert router.poll(LIMIT)
            router.recv_multipart()
        (folder / "allowed" / "worker.public").write_bytes(new.public + b"\n")
        with saying(address, b"two", old, "server"):
            assert not router.poll(NOTHING)
        with saying(address, b"three", new, "server"):
            assert router.poll(LIMIT)
            assert router.recv_multipart()[1] == b"three"


def test_a_failed_authentication_request_does_not_affect_the_next(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with listening(folder, "coordinator") as (router, address, authenticator):
        keys, look = Keys(folder, "worker"), authenticator.keys.allowed_keys()
        answers = [lambda: look, lambda: 1 / 0]  # it may come in, and then the folder is gone
        monkeypatch.setattr(Keys, "allowed_keys", lambda _: answers.pop(0)() if answers else look)
        with saying(address, b"one", keys, "coordinator"):
            until(lambda: not answers, what="the failed request")
            assert not router.poll(NOTHING)
        with saying(address, b"two", keys, "coordinator"):
            assert router.poll(LIMIT)
            assert router.recv_multipart()[1] == b"two"


@pytest.mark.parametrize(
    ("who", "said"),
    [
        ("nobody", "start it with --keys DIR"),  # either side may end the handshake first
        ("stranger", "with unknown key {key}... was refused (1 so far); if it may connect, put"),
        ("wrong server", "with the keys of another service was refused"),
        ("server", "of a server was refused (1 so far); a server accepts keys of: worker"),
    ],
)
def test_a_refused_peer_is_counted_and_named_with_a_remedy(
    folder: Path,
    tmp_path: Path,
    who: str,
    said: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    generate(tmp_path / "others")
    stranger = Keys(tmp_path / "others", "worker")
    stranger.folder = folder
    keys = {
        "nobody": None,
        "stranger": stranger,
        "wrong server": wrong_server(folder, tmp_path / "others"),
        "server": Keys(folder, "server"),
    }[who]
    level = logging.INFO if who == "nobody" else logging.WARNING  # if the peer ends it first
    caplog.set_level(level, "gradsum")
    monkeypatch.setattr(logging.getLogger("gradsum"), "propagate", True)
    with listening(folder, "server") as (router, address, authenticator):
        disconnects = Disconnects(router, authenticator)
        with saying(address, b"let me in", keys, "server"):
            until(lambda: disconnects.take() or authenticator.refused)
        disconnects.close()
    assert said.format(key=keys.public[:8].decode() if keys else "") in caplog.text
    if who in ("stranger", "server"):  # the others may have gone before anybody looked
        assert "a connection from 127.0.0.1 " in caplog.text


def test_a_failed_handshake_is_that_of_the_connection_which_ends_next(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[tuple[str, str]] = []
    monkeypatch.setattr(
        Authenticator, "record_rejection", lambda _, host, who, __: seen.append((host, who))
    )
    with bsd.create_server(("127.0.0.1", 0)) as server:
        with bsd.create_connection(server.getsockname()), server.accept()[0] as member:
            handshakes = Handshakes(Authenticator.__new__(Authenticator))
            for event, value in (
                (zmq.EVENT_ACCEPTED, member.fileno()),
                (zmq.EVENT_ACCEPTED, 1 << 30),  # has ended already
                (zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC),
                (zmq.EVENT_DISCONNECTED, member.fileno()),
                (zmq.EVENT_DISCONNECTED, 1 << 30),  # a member that goes
                (zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, 32),
                (zmq.EVENT_DISCONNECTED, 1 << 30),
                (zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH),
                (zmq.EVENT_DISCONNECTED, 1 << 30),
            ):
                handshakes.record_event({"event": event, "value": value})
    assert seen == [
        ("127.0.0.1", "with the keys of another service was refused"),
        ("", "ended during the handshake"),
        ("", "without keys was refused"),
    ]


def test_without_an_answer_of_the_authenticator_nobody_gets_in(folder: Path) -> None:
    context = new_context()
    authenticator = Authenticator(context, Keys(folder, "coordinator"))
    router, address = bind_router(
        context, "127.0.0.1", 0, max_message=1000, authenticator=authenticator
    )
    authenticator.close()
    with saying(address, b"hello", Keys(folder, "worker"), "coordinator"):
        assert not router.poll(NOTHING)
    router.close(0)
    context.term()


def test_a_damaged_folder_lets_nobody_in_and_the_authenticator_lives(folder: Path) -> None:
    with listening(folder, "coordinator") as (router, address, _):
        bad = folder / "allowed" / "worker-bad.public"
        bad.write_text("nonsense")
        with saying(address, b"one", Keys(folder, "worker"), "coordinator"):
            assert not router.poll(NOTHING)
            bad.unlink()
        with saying(address, b"two", Keys(folder, "worker"), "coordinator"):
            assert router.poll(LIMIT)


def test_beyond_loopback_keys_are_enough(folder: Path) -> None:
    context = new_context()
    authenticator = Authenticator(context, Keys(folder, "server"))
    try:
        with pytest.raises(ConfigError, match="without authentication") as raised:
            bind_router(context, "10.99.88.77", 0, max_message=1000)
        assert "gradsum keygen" in str(raised.value)
        with pytest.raises(ConfigError, match="cannot listen on"):  # not an address of this host
            bind_router(context, "10.99.88.77", 0, max_message=1000, authenticator=authenticator)
        with pytest.raises(ConfigError, match="all interfaces"):
            bind_router(context, "0.0.0.0", 0, max_message=1000, authenticator=authenticator)
    finally:
        authenticator.close()
        context.destroy(0)


def test_zmq_has_what_this_needs() -> None:
    assert zmq.has("curve")
    assert zmq.zmq_version_info() >= (4, 3, 5), "older ones have known holes"
