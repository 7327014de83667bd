"""The elastic Trainer, which ``gradsum.huggingface.elastic`` creates."""
