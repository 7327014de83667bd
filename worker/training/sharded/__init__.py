"""Training and checkpoints of models that are split over the ranks."""
