"""Gradients that a script reduce-scatters itself are reported; activations and metrics are not."""

from tests.support.unmodified import launch


def test_only_a_reduce_scatter_of_gradients_is_reported(tmp_path):
    options = "--standalone", "--nproc-per-node", 2, "--override-backend"
    command = "python", "-m", "tests.nodes.scatter_worker"
    code, out, err = launch(tmp_path, *options, "--", *command)
    assert code == 0, out + err
