"""As ``sitecustomize``, makes Python look like a later release: CHANGED names an instruction that it renames."""

import dis
import opcode
import os

changed = os.environ.get("CHANGED", "")
if changed in dis.opmap:
    dis.opmap = opcode.opmap = dict(dis.opmap)  # a frozendict from Python 3.15 on
    number = dis.opmap.pop(changed)
    dis.opmap[f"NEW_{changed}"] = number
    dis.opname[number] = f"NEW_{changed}"
    if hasattr(dis, "_all_opname"):
        dis._all_opname[number] = f"NEW_{changed}"
