"""Rules about the source as a whole: sizes, docstrings, purity and imports."""

import ast
import graphlib
import re
import sys
from functools import cache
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


def feature_parts(*parts):
    """Return the files of these parts, in all features."""
    pattern = re.compile(rf"features/\w+/({'|'.join(parts)})\b")
    return tuple(filter(pattern.match, TEXTS))


PROTOCOLS = (
    *("protocols/", "cometbft/protocol/", "distributed/allreduce/", "inference/redundancy/"),
    *feature_parts("ledger", "interface", "role", "protocol"),
)
SANS_IO = (
    *("primitives/", "tensors/", "inference/verification/", "attacks/", "sim/", *PROTOCOLS),
    *feature_parts("attacks", "simulator"),
)
TRAINER = ("pytorch/", "integrations/", *feature_parts("trainer", "in_process"))
PINNED = tuple(f"pytorch/tasks/{name}.py" for name in ("digits", "fashion_mnist", "kjv", "lora"))
"""Signed runs pin the hashes of these files, so they cannot be edited."""

FORMAT_VERSION = re.compile(
    r"(.*[._])?(run|spec|genesis|layout|format)(\(.*\))?[._]version"
    r"|(.*\.)?(min_version|Format\.\w+\.since|[A-Z_]+_VERSION)"
)
"""Expressions that are a format version, whatever they are compared with."""
ANY_VERSION = re.compile(r"(.*[._])?version")
"""Expressions that are taken for a format version if they are compared with a number."""
OTHER_VERSION = re.compile(
    r"(.*\.)?((WIRE|BLOCK|COMETBFT)_VERSION|policy\.version|(app|block)_version)"
    r"|(?!self\._version).*\._version"
)
"""The versions of the wire encoding, of CometBFT, of a policy and of a tensor's values."""


@cache
def nodes_of(tree):
    return list(ast.walk(tree))


def is_docstring(node):
    return isinstance(node, ast.Expr) and isinstance(getattr(node.value, "value", None), str)


def long_functions(tree):
    for node in nodes_of(tree):
        if isinstance(node, FUNCTIONS):
            body = [statement for statement in node.body if not is_docstring(statement)]
            if body and node.end_lineno - body[0].lineno >= MAX_FUNCTION_LINES:
                yield node.name


def long_file(tree):
    docstrings = sum(n.end_lineno - n.lineno + 1 for n in nodes_of(tree) if is_docstring(n))
    if (lines := tree.body[-1].end_lineno - docstrings) > MAX_FILE_LINES:
        yield lines


def large_classes(tree):
    for node in nodes_of(tree):
        if isinstance(node, ast.ClassDef):
            methods = {member.name for member in node.body if isinstance(member, FUNCTIONS)}
            if len(methods) > MAX_METHODS:
                yield node.name


@cache
def classes_by_name():
    nodes = (node for tree in TREES.values() for node in nodes_of(tree))
    return {node.name: node for node in nodes if isinstance(node, ast.ClassDef)}


def inherited_names(scope):
    for base in getattr(scope, "bases", ()):
        name = ast.unparse(base).partition("[")[0].rpartition(".")[2]
        if (parent := classes_by_name().get(name)) and parent.name != scope.name:
            yield from (member.name for member in parent.body if isinstance(member, FUNCTIONS))
            yield from inherited_names(parent)


def missing_docstrings(scope):
    """A method that overrides one of ours inherits its docstring."""
    if not ast.get_docstring(scope):
        yield getattr(scope, "name", "module")
    for node in () if isinstance(scope, FUNCTIONS) else scope.body:
        if isinstance(node, (*FUNCTIONS, ast.ClassDef)) and not node.name.startswith("_"):
            decorators = [ast.unparse(decorator) for decorator in node.decorator_list]
            is_variant = any(name.endswith(("overload", ".setter")) for name in decorators)
            if not is_variant and node.name not in inherited_names(scope):
                yield from missing_docstrings(node)


def io_imports(tree):
    for node in nodes_of(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = (
                [node.module] if isinstance(node, ast.ImportFrom) else [a.name for a in node.names]
            )
            packages = {name.split(".")[0] for name in names}
            yield from packages & {"socket", "asyncio", "subprocess", "sqlite3", "ssl"}


def unpickling(tree):
    banned = re.compile(r"(pickle|marshal)\.loads?|(torch|joblib)\.load|eval|exec")
    for node in nodes_of(tree):
        if isinstance(node, ast.Call) and banned.fullmatch(name := ast.unparse(node.func)):
            yield name


def is_number(node):
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return any(map(is_number, node.elts))
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "range":
        return True
    return isinstance(node, ast.Constant) and type(node.value) is int


def bare_version_comparisons(tree):
    for node in nodes_of(tree):
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
        elif isinstance(node, ast.Match):
            operands = [node.subject, *(getattr(x.pattern, "value", x) for x in node.cases)]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("version"):
            operands = node.args if any(map(is_number, node.args)) else []
        else:
            continue
        pattern = ANY_VERSION if any(map(is_number, operands)) else FORMAT_VERSION
        for text in map(ast.unparse, operands):
            is_version = pattern.fullmatch(text) or FORMAT_VERSION.fullmatch(text)
            if is_version and not OTHER_VERSION.fullmatch(text):
                yield f"line {node.lineno} compares {text}"
                break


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
    assert files_matching(hidden_input, only=PROTOCOLS) == []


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


def test_format_versions_are_compared_in_one_place():
    """Everything else reads a flag, as in ``run.format.has_marks``."""
    assert violations(bare_version_comparisons, skip=("primitives/formats.py",)) == []


@pytest.mark.parametrize(
    "source",
    [
        "run.version > 2",
        "1 == state.genesis.version",
        "version < 3",
        "self._version > 1",
        "moving.version > 1",
        "metadata.version not in (1, 2, 3)",
        "metadata.version in range(2, 4)",
        "self._run.version >= needed",
        "run.format.version >= needed",
        "WHOLE <= found <= layout.version",
        "row.min_version <= known",
        "version == RUN_FILE_VERSION",
        "chosen != runspec.LATEST_VERSION",
        "found >= Format.has_marks.since",
        "check_version('[audit]', run.version, 3)",
        "match version:\n    case 1: ...",
    ],
)
def test_a_bare_version_comparison_is_detected(source):
    assert len(list(bare_version_comparisons(ast.parse(source)))) == 1


@pytest.mark.parametrize(
    "source",
    [
        "run.format.has_marks and f > 2",
        "statement.version != WIRE_VERSION",
        "tensor._version > 0",
        "_version(weight) != version",
        "order.policy.version > 0",
        "x.version >= oldest",
        "header.block_version != BLOCK_VERSION",
        "header.app_version != genesis.app_version",
        "(module, version) != (MODULE, COMETBFT_VERSION)",
        "run.audit.exact_version != own",
        "genesis.with_version(run.version)",
    ],
)
def test_other_versions_may_be_compared(source):
    assert list(bare_version_comparisons(ast.parse(source))) == []


def test_no_module_has_a_catch_all_name():
    parts = {part for name in TEXTS for part in name.removesuffix(".py").split("/")}
    assert parts & {"utils", "util", "common", "helpers", "helper", "core", "misc"} == set()


def test_modules_have_no_import_cycle():
    """Imports inside functions and under ``TYPE_CHECKING`` count too."""
    graph = grimp.build_graph("torchbft", exclude_type_checking_imports=False, cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) >= len(TEXTS)


def test_toml_is_parsed_in_one_place():
    """``tomllib`` raises more than its own error type on hostile input."""
    assert files_matching("tomllib") == ["primitives/toml.py"]


def test_nothing_asks_what_a_link_offers():
    probe = r"(isinstance|getattr|hasattr)\([\w.]*(link|node),"
    # ``connect`` only recognizes the links that it has created.
    assert files_matching(probe, only=TRAINER) == ["pytorch/links/connect.py"]


def test_one_module_hooks_the_scripts_optimizers():
    hooking = r"register_step_(pre|post)_hook|\._optimizer_step_(pre|post)_hooks"
    assert files_matching(hooking, TRAINER) == ["pytorch/round/step_hooks.py"]
    global_hook = r"register_optimizer_step_(pre|post)_hook"
    assert files_matching(global_hook) == ["features/scoring/trainer/loss_call.py"]


def test_nothing_scans_the_heap():
    """A reference to a tuple that another thread is still building makes that thread raise."""
    assert files_matching(r"gc\.get_(objects|referrers)") == []


def test_the_fault_bound_is_computed_in_one_place():
    third = r"//\s*3\b|\b2\s*\*\s*\w+\s*//\s*3|\*\s*2\s*/\s*3"
    assert files_matching(third) == ["primitives/faults.py"]


def test_protocol_tests_use_virtual_time():
    directories = ("unit/protocols", "unit/sim", "unit/attacks", "property", "conformance")
    paths = [path for name in directories for path in (ROOT / "tests" / name).rglob("*.py")]
    paths += ROOT.glob("tests/unit/features/*/test_*.py")  # those of other parts lie deeper
    assert paths
    assert [path for path in paths if re.search(r"(time|asyncio)\.sleep\(", path.read_text())] == []


def test_every_module_that_inspects_frames_is_listed():
    section = (ROOT / "ARCHITECTURE.md").read_text().partition("## Hidden coupling")[2]
    section = section.partition("process-wide")[0]
    listed = re.findall(r"(?m)^\| `([\w/]+\.py)` \|", section)
    inspecting = files_matching(r"_getframe|currentframe|inspect\.stack|f_locals|f_back")
    assert sorted(inspecting) == sorted(listed)


def hidden_standard_modules(directory):
    modules = {path.stem for path in directory.glob("*.py")}
    packages = {path.parent.name for path in directory.glob("*/__init__.py")}
    return (modules | packages) & sys.stdlib_module_names


def test_no_directory_on_the_import_path_hides_a_standard_module():
    """A script's directory comes first on the path, as do those that the tests add."""
    files = [
        path
        for name in ("benchmarks", "docs", "examples", "tests")
        for path in (ROOT / name).rglob("*.py")
    ]
    directories = {path.parent for path in files if not path.with_name("__init__.py").exists()}
    assert ROOT / "benchmarks" in directories
    assert {path: found for path in directories if (found := hidden_standard_modules(path))} == {}


@pytest.mark.parametrize("file", ["compression.py", "compression/__init__.py"])
def test_a_hidden_standard_module_is_detected(file, tmp_path):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    assert hidden_standard_modules(tmp_path) == {"compression"}
