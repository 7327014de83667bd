"""Horovod's torch interface, whose names ``gradsum.horovod`` exports."""
