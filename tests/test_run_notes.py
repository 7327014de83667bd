"""The notes that outlast a start of the workers."""

from gradsum.proto.shm import memfd
from gradsum.system.run_notes import NO_PROGRESS, Identity, RunNotes


def test_the_notes_outlive_their_file_and_a_writer_that_was_killed(tmp_path):
    file, memory = tmp_path / "a: b%20", memfd.create_path()
    launcher = RunNotes.create([str(file), memory])
    worker = RunNotes.find(launcher.variables)
    launcher.write_identity(Identity("earlier", True, ("x",)))
    launcher.write_identity(Identity("run", False))
    worker.write_progress((0, 10, 1))  # which has the byte of a newline
    assert RunNotes([str(file)]).read_progress() == (0, 10, 1)
    file.unlink()
    with open(memory, "ab") as copy:
        copy.write(b'\n["identity", ["oth')
    worker.add_origin("run", "y")
    worker.write_progress((0, 1.5, 1))
    assert launcher.read_identity() == Identity("run", False, ("y",))
    assert launcher.read_progress() == (0, 10, 1)


def test_a_descriptor_of_another_kind_is_not_written(tmp_path):
    with (tmp_path / "other").open("w") as file:
        notes = RunNotes.find(RunNotes([f"/proc/self/fd/{file.fileno()}"]).variables)
        notes.write_progress((1, 2, 3))
    assert (tmp_path / "other").read_bytes() == b""
    assert (notes.read_identity(), notes.read_progress()) == (None, NO_PROGRESS)
