"""Rules about the source as a whole: sizes, docstrings, purity and imports."""

import ast
import graphlib
import re
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "src" / "torchbft"
TEXTS = {
    path.relative_to(SOURCE).as_posix(): path.read_text()
    for path in sorted(SOURCE.rglob("*.py"))
    if not path.name.endswith("_pb2.py")
}
TREES = {name: ast.parse(text) for name, text in TEXTS.items()}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)

MAX_FUNCTION_LINES = 90
MAX_FILE_LINES = 800
MAX_METHODS = 36
SANS_IO = ("primitives/", "tensors/", "protocols/", "attacks/", "sim/")
PINNED = tuple(f"pytorch/tasks/{name}.py" for name in ("digits", "fashion_mnist", "kjv", "lora"))
"""Signed runs pin the hashes of these files, so they cannot be edited."""


def is_docstring(node):
    return isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)


def long_functions(tree):
    for node in ast.walk(tree):
        if isinstance(node, FUNCTIONS):
            body = [statement for statement in node.body if not is_docstring(statement)]
            if body and node.end_lineno - body[0].lineno >= MAX_FUNCTION_LINES:
                yield node.name


def long_file(tree):
    docstrings = sum(n.end_lineno - n.lineno + 1 for n in ast.walk(tree) if is_docstring(n))
    if (lines := tree.body[-1].end_lineno - docstrings) > MAX_FILE_LINES:
        yield lines


def large_classes(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            methods = {member.name for member in node.body if isinstance(member, FUNCTIONS)}
            if len(methods) > MAX_METHODS:
                yield node.name


def missing_docstrings(scope):
    if not ast.get_docstring(scope):
        yield getattr(scope, "name", "module")
    for node in () if isinstance(scope, FUNCTIONS) else scope.body:
        if isinstance(node, (*FUNCTIONS, ast.ClassDef)) and not node.name.startswith("_"):
            decorators = [ast.unparse(decorator) for decorator in node.decorator_list]
            if not any(name.endswith(("overload", ".setter")) for name in decorators):
                yield from missing_docstrings(node)


def io_imports(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = (
                [node.module] if isinstance(node, ast.ImportFrom) else [a.name for a in node.names]
            )
            packages = {name.split(".")[0] for name in names}
            yield from packages & {"socket", "asyncio", "subprocess", "sqlite3", "ssl"}


def unpickling(tree):
    banned = re.compile(r"(pickle|marshal)\.loads?|(torch|joblib)\.load|eval|exec")
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and banned.fullmatch(name := ast.unparse(node.func)):
            yield name


def violations(rule, only="", skip=()):
    return [
        f"{name}: {found}"
        for name, tree in TREES.items()
        if name.startswith(only) and name not in skip
        for found in rule(tree)
    ]


def files_matching(pattern, only=""):
    return [name for name in TEXTS if name.startswith(only) and re.search(pattern, TEXTS[name])]


@pytest.mark.parametrize("rule", [long_functions, long_file, large_classes, unpickling])
def test_no_module_has(rule):
    assert violations(rule) == []


def test_public_names_have_docstrings():
    assert violations(missing_docstrings, skip=PINNED) == []


def test_sans_io_packages_open_no_socket_and_protocols_read_no_clock():
    assert violations(io_imports, only=SANS_IO) == []
    hidden_input = r"\b(time\.(time|monotonic|sleep|perf_counter)|random\.random|np\.random)\b"
    assert files_matching(hidden_input, only="protocols/") == []


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (long_functions, "def f():\n" + "    x = 1\n" * 91),
        (long_file, "x = 1\n" * 801),
        (large_classes, "class C:\n" + "".join(f"    def m{i}(self): ...\n" for i in range(37))),
        (missing_docstrings, "'Doc.'\nclass C:\n    'Doc.'\n    def f(self): ..."),
        (io_imports, "from asyncio import sleep"),
        (unpickling, "torch.load(path)"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_each_rule_detects_a_violation(rule, source):
    assert len(list(rule(ast.parse(source)))) == 1


def test_no_module_has_a_catch_all_name():
    parts = {part for name in TEXTS for part in name.removesuffix(".py").split("/")}
    assert parts & {"utils", "util", "common", "helpers", "helper", "core", "misc"} == set()


def test_modules_have_no_import_cycle():
    graph = grimp.build_graph("torchbft", exclude_type_checking_imports=True, cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) >= len(TEXTS)


def test_toml_is_parsed_in_one_place():
    """``tomllib`` raises more than its own error type on hostile input."""
    assert files_matching("tomllib") == ["primitives/toml.py"]


def test_only_the_client_asks_what_a_link_offers():
    probe = r"(isinstance|getattr|hasattr)\([\w.]*(link|node),"
    # ``connect`` only recognizes the links that it has created.
    expected = ["pytorch/links/client.py", "pytorch/links/connect.py"]
    assert files_matching(probe, only=("pytorch/", "integrations/")) == expected


def test_the_fault_bound_is_computed_in_one_place():
    third = r"//\s*3\b|\b2\s*\*\s*\w+\s*//\s*3|\*\s*2\s*/\s*3"
    assert files_matching(third) == ["primitives/faults.py"]


def test_protocol_tests_use_virtual_time():
    directories = ("unit/protocols", "unit/sim", "unit/attacks", "property", "conformance")
    paths = [path for name in directories for path in (ROOT / "tests" / name).rglob("*.py")]
    assert paths
    assert [path for path in paths if re.search(r"(time|asyncio)\.sleep\(", path.read_text())] == []
