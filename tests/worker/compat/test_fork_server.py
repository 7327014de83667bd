"""The fork server of loaders has the preloaded modules of the script's."""

from multiprocessing import forkserver

from gradsum.worker.compat.fork_server import get_own_fork_server


def test_the_second_server_is_like_a_new_one_with_the_scripts_modules(monkeypatch):
    chosen = forkserver.ForkServer()
    chosen.set_forkserver_preload(["json"])
    monkeypatch.setattr(forkserver, "_forkserver", chosen)
    own = get_own_fork_server.__wrapped__(0)
    assert own is not chosen
    assert vars(own) | {"_lock": None} == vars(chosen) | {"_lock": None}
