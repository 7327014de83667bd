"""The communication hooks for DistributedDataParallel, and gradsum's own class of that name."""
