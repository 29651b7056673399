"""Writes the API reference of the installed Python package with pdoc: python_reference.py DIRECTORY"""

import sys
from pathlib import Path

import pdoc

# pdoc hides inherited members, but many methods, such as `AsyncClient.push`, come from private base classes.
pdoc.doc.Class.own_members = property(
    lambda self: [member for member in self.members.values() if member.taken_from[0].startswith("trunkline")]
)
pdoc.render.configure(docformat="google", show_source=False)
pdoc.pdoc("trunkline", "trunkline.testing", "trunkline.pytest_plugin", output_directory=Path(sys.argv[1]))
