"""Prints where the task on standard input violates SkyPilot's schemas.

Only the schemas and their constants are imported: no client, provider or telemetry. Options whose
choices come from those parts, such as a bucket's ``mode``, therefore accept no value here.
"""

import sys
from importlib import import_module, metadata, util
from unittest.mock import MagicMock

import yaml

sky = sys.modules["sky"] = util.module_from_spec(util.find_spec("sky"))  # without its __init__
sky.__version__ = metadata.version("skypilot")
for name in "data", "serve", "server", "skylet.autostop_lib", "utils.volume":
    sys.modules[f"sky.{name}"] = MagicMock()
schemas = import_module("sky.utils.schemas")
schemas._allow_additional_properties = lambda: False  # as on the API server
validator = import_module("sky.utils.validator").get_schema_validator()

task = yaml.safe_load(sys.stdin)
for name, part, schema in (
    ("task", task, schemas.get_task_schema()),
    ("resources", task["resources"], schemas.get_resources_schema()),
    ("storage", task["file_mounts"]["~/checkpoints"], schemas.get_storage_schema()),
):
    for error in validator(schema).iter_errors(part):
        print(f"{name}: {error.message}")
