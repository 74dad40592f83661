"""A process that renders pages for the daemon (`renderers.py`). Its arguments are packages with templates."""

import importlib
import os
import pickle
import resource
import select
import struct
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import jinja2

from aspenfs.host.cpu_budget import CpuBudget
from aspenfs.host.installation import installation_guard
from aspenfs.limits import MIB

IDLE_S: Final = 600  # then the host gets its memory back
MEMORY_BYTES_MAX: Final = 1024 * MIB
PAGE_BYTES_MAX: Final = 32 * MIB  # the daemon holds a page until its client has read it
_TOO_LARGE: Final = (
    f"<!doctype html><p>This page is too large to show (limit {PAGE_BYTES_MAX // MIB} MiB). "
    "Read it in the mount, or in a clone."
).encode()
_HEAD: Final = struct.Struct(">?I")  # of an answer: whether it has succeeded, and the bytes that follow


class _TemplateLoader(jinja2.PackageLoader):
    def get_source(self, environment: jinja2.Environment, template: str) -> Any:
        installation_guard.check()
        return super().get_source(environment, template)


def environment(packages: Sequence[str]) -> jinja2.Environment:
    templates = jinja2.Environment(
        loader=jinja2.ChoiceLoader([_TemplateLoader(package) for package in packages]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        auto_reload=False,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    for package in packages:
        templates.filters.update(importlib.import_module(f"{package}.filters").FILTERS)
    return templates


def main() -> None:
    installation_guard.pin()  # lexers and templates are loaded on first use
    os.nice(5)
    with suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    templates = environment(sys.argv[1:])
    with suppress(EOFError, BrokenPipeError, pickle.UnpicklingError):  # the daemon has ended
        while select.select([sys.stdin], [], [], IDLE_S)[0]:
            name, values = pickle.load(sys.stdin.buffer)
            try:
                succeeded, text = True, templates.get_template(name).render(values, budget=CpuBudget())
            except Exception:
                succeeded, text = False, traceback.format_exc()
            answer = text.encode(errors="replace")
            if len(answer) > PAGE_BYTES_MAX:
                answer = _TOO_LARGE
            sys.stdout.buffer.write(_HEAD.pack(succeeded, len(answer)) + answer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
