"""Planted bugs in connections and recovery (C1 to C5); see mutants.py."""

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.channel import Channel
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.server.network.workers import Workers
from gradsum.server.protocol.backlog import Backlog
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Records
from gradsum.server.protocol.rounds import Rounds
from gradsum.server.protocol.slot import Verdict
from gradsum.server.protocol.takeover import Takeover
from gradsum.worker.network.connection import Connection
from gradsum.worker.protocol.backups import Backups
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.events import Reconnect
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.phases import Phase
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.sender import Sender
from tests.sim.mutants import carries, go_on_when_stored, skip


def c1_a_worker_ignores_a_failed_push(patch):
    skip(patch, Connection, "reset", inside=(Connection, "send_frame"))


def c1_a_worker_ignores_failed_records(patch):
    skip(patch, Connection, "reset", inside=(Connection, "send_records"))


def c1_a_server_ignores_a_failed_sum(patch):
    skip(patch, Workers, "disconnect", inside=(Workers, "send_frame"))


def c1_a_server_ignores_failed_records(patch):
    skip(patch, Workers, "disconnect", inside=(Workers, "send_records"))


def c1_a_worker_drops_what_it_cannot_decode(patch):
    skip(patch, Connection, "reset", carries(Exception), inside=(Connection, "_receive_data"))


def c1_a_server_drops_what_it_cannot_decode(patch):
    skip(patch, Workers, "disconnect", carries(Exception), inside=(Workers, "receive_data"))


def c1_the_sequence_of_records_is_not_checked(patch):
    skip(patch, Channel, "check_sequence")


def c1_the_sequence_of_frames_is_not_checked(patch):
    patch.setattr(Channel, "_reorder", lambda self, index, seq, frame: [frame])


def c2_a_worker_has_no_progress_timer(patch):
    skip(patch, Links, "check_progress", inside=(Core, "step"))


def c2_a_server_has_no_progress_timer(patch):
    skip(patch, Links, "check_progress", inside=(Engine, "step"))


def c2_a_busy_peer_counts_as_stalled(patch):
    """The progress timer advances with this worker's own pings."""
    real = Core.drain

    def drain(self, now):
        envelopes = real(self, now)
        for server, records in envelopes.items():
            if peer.Ping() in records:
                try:
                    self.links.check_progress(server, now)
                except ProtocolError as error:
                    self._actions.append(Reconnect(server, error))
        return envelopes

    patch.setattr(Core, "drain", drain)


def c2_silence_has_no_timeout(patch):
    _never_expire(patch, opened=True)


def c2_the_handshake_has_no_timeout(patch):
    _never_expire(patch, opened=False)


def _never_expire(patch, opened):
    real = Connection.expire

    def expire(self, now):
        if self._control is not None and self.open == opened:
            self.due = float("inf")
        else:
            real(self, now)

    patch.setattr(Connection, "expire", expire)


def c4_a_full_backlog_drops_pushes(patch):
    skip(patch, Rounds, "receive", lambda self, f: f.payload is None and f.header.length)


def c4_the_backlog_drops_records(patch):
    skip(patch, Backlog, "park", carries(Records))


def c4_a_held_broadcast_is_dropped(patch):
    """A root that waits for stability is the other defence."""
    go_on_when_stored(patch)
    skip(patch, Rounds, "_answer_uncounted", lambda *args: args[-1] is Verdict.HELD)


def c4_a_takeover_drops_pushes(patch):
    skip(patch, Egress, "request_deferred", inside=(Takeover, "_open"))


def c4_a_takeover_drops_releases(patch):
    skip(patch, Egress, "acknowledge", inside=(Takeover, "_open"))


def c4_a_takeover_drops_backup(patch):
    skip(patch, Egress, "send_backup", inside=(Takeover, "_open"))


def c4_a_sum_of_a_newer_epoch_is_dropped(patch):
    skip(patch, Receiver, "_park", lambda self, f: f.header.epoch > self._operations.epoch)


def c4_a_sum_before_its_round_is_dropped(patch):
    skip(patch, Receiver, "_park", lambda self, f: f.header.epoch == self._operations.epoch)


def c4_a_fetch_of_a_newer_epoch_is_dropped(patch):
    skip(patch, Failover, "answer_fetch", inside=(Core, "_adopt"))


def c5_pushes_are_not_repeated(patch):
    skip(patch, Sender, "enqueue", lambda self, f, _: f.pushed, inside=(Core, "_connected"))


def c5_a_stored_broadcast_is_not_repeated(patch):
    skip(patch, Sender, "enqueue", lambda self, flight, _: flight.phase is Phase.STORED)


def c5_releases_are_not_repeated(patch):
    skip(patch, Sender, "acknowledge", inside=(Sender, "recover"))


def c5_stability_is_not_repeated(patch):
    skip(patch, Egress, "confirm_stable", inside=(Egress, "acknowledge"))


def c5_stability_is_not_repeated_for_a_root(patch):
    skip(patch, Egress, "confirm_stable", inside=(Rounds, "_answer_uncounted"))


def c5_stored_is_not_repeated(patch):
    skip(patch, Links, "tell", carries(peer.Stored), inside=(Rounds, "_answer_uncounted"))


def c5_reports_are_not_repeated(patch):
    skip(patch, Failover, "recover")


def c5_standing_is_not_repeated(patch):
    skip(patch, Core, "_send_standing", inside=(Core, "_recover"))


def c5_backup_is_not_repeated(patch):
    skip(patch, Backups, "request", inside=(Core, "_recover"))


def c5_sums_are_not_repeated_on_a_new_connection(patch):
    skip(patch, Egress, "recover", inside=(Engine, "_attach"))


def c5_sums_are_not_repeated_in_a_new_epoch(patch):
    skip(patch, Egress, "recover", inside=(Engine, "_adopt"))


def c5_a_running_value_is_not_repeated(patch):
    skip(patch, Egress, "enqueue", inside=(Rounds, "_answer_uncounted"))


def c5_fetch_is_not_repeated(patch):
    skip(patch, Takeover, "recover")


RECOVERY = {
    name: bug for name, bug in list(globals().items()) if name[0] == "c" and name[1].isdigit()
}
