"""Pipeline parallelism: cuts a model into stages, and runs micro-batches through them.

A stage runs the model's own ``forward``, and intercepts the calls of its blocks. The block before
its own returns the received tensors, and the block after them ends the pass. One traced pass
refuses values that bypass the blocks (dataflow.py). The loop in schedule.py leaves the updates to
synchronous.py or waves.py, and ``rebalance`` is a transition within the running job.
"""
