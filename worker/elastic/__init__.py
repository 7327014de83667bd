"""Elastic jobs: ``State``, its handover and its checkpoints, and the division of the data.

One node hands its State over to a new one (handover.py). Each rank records what a step advances
before its optimizer step (boundary.py). Weights are not copied, which would double their memory.
After a failure, a node's ranks write that boundary (rescue.py). They agree on it through their
node's store, since their process group may be inside a collective.

A step count does not say whose checkpoint it is, so checkpoints carry the job's history
(lineage.py). What is not in the job's past is set aside. That one rule covers another experiment, a
machine that is late, and the losing side of a split.
"""
