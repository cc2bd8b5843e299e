"""Compile the Python files of the archive to bytecode, without the parts that only cost memory.

    bytecode.py DIRECTORY

Python keeps a second function for each annotated function, which computes its annotations. Those functions and the
docstrings are a tenth of the memory of an idle edge. ``python -OO`` keeps the annotations and removes the assertions.
"""

import ast
import importlib.util
import marshal
import sys
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

# These never read the annotations or docstrings of their own functions. Other libraries do, also the standard one.
STRIPPED = ("packages/discovery/", "packages/aiohttp/")
# These have commands and routes, whose docstrings become --help and the OpenAPI document.
DOCUMENTED = ("packages/discovery/cli/", "packages/discovery/api/", "packages/discovery/integrations/")
UNCHECKED_HASH = (1).to_bytes(4, "little")  # PEP 552: the bytecode stays valid whatever happens to the files' times


def strip(module: ast.Module, *, keep_docstrings: bool) -> None:
    """Remove annotations and docstrings from functions. Classes keep theirs, which define and describe fields."""
    for function in ast.walk(module):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            function.returns = None
            for argument in ast.walk(function.args):
                if isinstance(argument, ast.arg):
                    argument.annotation = None
            if not keep_docstrings and ast.get_docstring(function) is not None:
                function.body = function.body[1:] or [ast.copy_location(ast.Pass(), function.body[0])]


def compile_file(root: Path, path: Path) -> None:
    """Write the bytecode of a file. It names the file relative to ``root``, so that builds are reproducible."""
    name, source = str(path.relative_to(root)), path.read_bytes()
    module = ast.parse(source, name)
    if name.startswith(STRIPPED):
        strip(module, keep_docstrings=name.startswith(DOCUMENTED))
    code = marshal.dumps(compile(module, name, "exec", dont_inherit=True))
    target = Path(importlib.util.cache_from_source(str(path)))
    target.parent.mkdir(exist_ok=True)
    target.write_bytes(importlib.util.MAGIC_NUMBER + UNCHECKED_HASH + importlib.util.source_hash(source) + code)


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    with ProcessPoolExecutor() as pool:
        list(pool.map(partial(compile_file, directory), sorted(directory.rglob("*.py")), chunksize=50))
