"""Stamps tell a job's own past from all other checkpoints."""

import json
import random

from gradsum.system.run_notes import Identity
from gradsum.worker.elastic import lineage
from gradsum.worker.elastic.lineage import Checkpoint, Stamp


def test_a_checkpoint_is_in_the_past_exactly_if_the_job_has_taken_its_steps():
    rng, saved = random.Random(0), [(None, ())]
    for number in range(60):
        source, steps = rng.choice(saved)
        stamp = Stamp("run", 0, lineage.extend_history(source, f"s{number}", (len(steps), 0)))
        assert lineage.decode_stamp(json.loads(json.dumps(stamp.encode()))) == stamp
        for _ in range(rng.randint(1, 3)):
            steps += (number,)
            saved.append((Checkpoint("", (len(steps), 0), stamp), steps))
        for checkpoint, its_steps in saved[1:]:
            assert lineage.is_in_past(checkpoint, stamp) == (steps[: len(its_steps)] == its_steps)


def test_a_stamp_stays_short_and_still_knows_the_first_checkpoints_of_its_run():
    saved = [None]
    for step in range(3 * lineage.MAX_SEGMENTS):
        stamp = Stamp("run", 0, lineage.extend_history(saved[-1], f"s{step}", (step, 0)))
        saved.append(Checkpoint("", (step + 1, 0), stamp))
    assert len(stamp.history) == lineage.MAX_SEGMENTS and lineage.is_in_past(saved[1], stamp)
    other = saved[1]._replace(stamp=saved[1].stamp._replace(run="other"))
    assert not lineage.is_in_past(other, stamp)


def test_a_damaged_stamp_is_none_or_usable():
    rng = random.Random(0)
    values = None, 1, float("inf"), "", "x", "0:a:1:2", "0:a:1", "0:a:1:2 ", [], {}
    mixed = [{name: rng.choice(values) for name in Stamp._fields} for _ in range(2000)]
    found = map(lineage.decode_stamp, (*values, *mixed))
    assert {stamp.history for stamp in found if stamp} == {((0, "a", (1, 2)),)}


def test_a_stage_may_resume_what_another_stage_of_its_run_has_begun_from():
    ours, other = (Checkpoint("", (2, 0), None, name) for name in ("ours", "other"))
    record = lineage.Record(Stamp("run", 0, lineage.extend_history(None, "s", (0, 0))))
    identity = Identity("run", True, (ours.key,))
    assert [lineage.may_resume(each, identity, record) for each in (ours, other)] == [True, False]
