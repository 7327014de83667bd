"""``State``, its checkpoints, and the elastic sampler."""
