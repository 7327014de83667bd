"""The size of the large model, whose costs the tests bound."""

LAYERS = 8
WIDTH = 1024
GRADIENT_BYTES = 2 * LAYERS * WIDTH**2  # its layers are square, and in bfloat16
STAGING_BYTES = GRADIENT_BYTES // 4

VARIABLES = {
    "GRADSUM_STAGING_BYTES": str(STAGING_BYTES),
    "GRADSUM_SLICE_BYTES": str(256 << 10),  # all ranks wait for a change of the size
}
