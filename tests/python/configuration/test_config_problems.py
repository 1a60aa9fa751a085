"""Every configuration error: its location, the problem, and how to fix it."""

from __future__ import annotations

import random

import pytest

import suite
from operating.config_files import ROOT, problems_of, read
from test_config import DESIGN
from unanimity import ConfigError, CoordinationConfig
from unanimity._config.keys import KEYS
from unanimity._config.values import nearest

# The text below the root key, and the error that it causes.
MISTAKES = [
    # Names.
    ("  timeout:\n    x: 1\n", "F:2: timeout is unknown; did you mean timeouts?"),
    (
        "  consensus:\n    election_timout_ms: 1\n",
        "F:3: consensus.election_timout_ms is unknown; did you mean election_timeout_ms?",
    ),
    (
        "  performance:\n    election_timeout_ms: 1\n",
        "F:3: performance.election_timeout_ms is unknown; did you mean "
        "consensus.election_timeout_ms?",
    ),
    (
        "  tls:\n    cipher: x\n",
        "F:3: tls.cipher is unknown; valid keys are certificate, key, authority",
    ),
    (
        "  node_id_file: x\n",
        "F:2: node_id_file is unknown; only secrets can be read from a separate file; set "
        "node_id directly",
    ),
    # Types.
    (
        "  performance:\n    batch_size: many\n",
        'F:3: performance.batch_size is "many"; expected an integer from 1 to 1000000',
    ),
    (
        "  performance:\n    batch_size: 1.5\n",
        "F:3: performance.batch_size is 1.5; expected an integer from 1 to 1000000",
    ),
    (
        '  performance:\n    batch_size: "null"\n',
        'F:3: performance.batch_size is "null"; expected an integer from 1 to 1000000',
    ),
    (
        "  performance:\n    batch_size: [50]\n",
        "F:3: performance.batch_size is a list; expected an integer from 1 to 1000000",
    ),
    ("  insecure: maybe\n", 'F:2: insecure is "maybe"; expected true or false'),
    ('  node_id: ""\n', 'F:2: node_id is ""; expected a non-empty string'),
    ("  node_id: {a: 1}\n", "F:2: node_id is a section; expected a non-empty string"),
    (
        "  timeouts: 5\n",
        "F:2: timeouts is a number, not a section; valid keys are "
        "default_transaction_timeout_seconds, prepare_phase_timeout_seconds, "
        "commit_phase_timeout_seconds, lock_acquisition_timeout_seconds, drain_seconds",
    ),
    (
        "  consensus:\n    cluster_nodes: a:1\n",
        'F:3: consensus.cluster_nodes is "a:1"; expected a list of strings',
    ),
    (
        "  consensus:\n    cluster_nodes: [[a]]\n",
        "F:3: consensus.cluster_nodes contains a list; expected a list of strings",
    ),
    ("  consensus:\n    algorithm: rat\n", 'F:3: consensus.algorithm is "rat"; did you mean raft?'),
    (
        "  consensus:\n    algorithm: paxos\n",
        'F:3: consensus.algorithm is "paxos"; expected one of raft, local',
    ),
    (
        "  performance:\n    batch_size:\n",
        "F:3: performance.batch_size is null; expected an integer from 1 to 1000000",
    ),
    # Bounds.
    (
        "  monitoring:\n    trace_sampling_rate: 1.5\n",
        "F:3: monitoring.trace_sampling_rate is 1.5; expected a number from 0 to 1",
    ),
    (
        "  monitoring:\n    trace_sampling_rate: .nan\n",
        "F:3: monitoring.trace_sampling_rate is NaN; expected a number from 0 to 1",
    ),
    (
        "  timeouts:\n    prepare_phase_timeout_seconds: 0\n",
        "F:3: timeouts.prepare_phase_timeout_seconds is 0; expected a number from 0.001 to "
        "31536000",
    ),
    # Rules.
    (
        "  consensus:\n    heartbeat_interval_ms: 5000\n",
        "F:3: consensus.heartbeat_interval_ms is 5000, but election_timeout_ms is 5000: a "
        "single lost heartbeat would trigger an election; set the election timeout to at least "
        "two heartbeat intervals, preferably five",
    ),
    (
        "  consensus:\n    election_timeout_ms: 1000\n",
        "F:3: consensus.election_timeout_ms is 1000, but heartbeat_interval_ms is 1000: a "
        "single lost heartbeat would trigger an election; set the election timeout to at least "
        "two heartbeat intervals, preferably five",
    ),
    (
        "  database:\n    connection_pool:\n      max_connections: 4\n",
        "F:4: database.connection_pool.max_connections is 4, but min_connections is 5; "
        "min_connections must not exceed max_connections",
    ),
    (
        "  database:\n    connection_string: mysql://h/d\n",
        "F:3: database.connection_string is a mysql:// URL, which is not supported; use "
        "postgresql://user:password@host:5432/database",
    ),
    (
        "  consensus:\n    algorithm: raft\n",
        "F:3: consensus.algorithm is raft, but cluster_nodes is empty; list the nodes of the "
        "cluster, or set consensus.algorithm to local",
    ),
    (
        "  consensus:\n    cluster_nodes: [a]\n",
        'F:3: consensus.cluster_nodes contains "a", which is not a valid node address; use '
        "host:port or id=host:port",
    ),
    (
        "  consensus:\n    cluster_nodes: [a=h:1, a=h:2]\n",
        'F:3: consensus.cluster_nodes contains "a=h:2", which has the same id or address as '
        "another node; give each node a unique id and address",
    ),
    (
        "  node_id: c\n  consensus:\n    cluster_nodes: [a=h:1, b=h:2]\n",
        'F:2: node_id is "c", which is not in consensus.cluster_nodes; use one of a, b, or add '
        "it to the list on every node",
    ),
    (
        "  lock_manager:\n    backend: zookeeper\n",
        "F:3: lock_manager.backend is zookeeper, but no server is configured; set "
        "lock_manager.zookeeper.connection_string, for example to zk1:2181,zk2:2181",
    ),
    (
        "  lock_manager:\n    backend: postgres\n",
        "F:3: lock_manager.backend is postgres, but no database is configured; set "
        "database.connection_string or lock_manager.postgres.connection_string",
    ),
    (
        "  lock_manager:\n    backend: raft\n",
        "F:3: lock_manager.backend is raft, but no cluster is configured; set "
        "consensus.cluster_nodes, and set consensus.algorithm to raft",
    ),
    (
        "  lock_manager:\n    zookeeper: {user: u}\n",
        "F:3: lock_manager.zookeeper.user is set, but lock_manager.zookeeper.password is not; "
        "set both, or neither",
    ),
    (
        "  event_bus:\n    backend: nats\n",
        "F:3: event_bus.backend is nats, but no server is configured; set event_bus.url",
    ),
    (
        "  event_bus:\n    backend: journal\n  journal: 'memory:'\n",
        "F:3: event_bus.backend is journal, but the journal is not a file; set journal to a "
        "path, or use the in_process or postgres event bus",
    ),
    (
        "  tls:\n    key: k\n",
        "F:3: tls.key is set, but tls.certificate is not; set all three, or none of them",
    ),
    # YAML syntax and references.
    (
        "  cluster: a\n  cluster: b\n",
        "F:3: cluster is defined twice, first on line 2; remove one of them",
    ),
    (
        "  timeouts:\n    <<: 5\n",
        "F:3: timeouts merges something other than a section; give << the alias of a section, or "
        "a list of such aliases",
    ),
    (
        "  cluster: !!binary aGk=\n",
        "F:2: cluster has the tag tag:yaml.org,2002:binary; remove the tag",
    ),
    (
        "  cluster: ${NO_SUCH}\n",
        "F:2: cluster refers to the environment variable NO_SUCH, which is not set; set it, or "
        "add a default with ${NO_SUCH:-default}",
    ),
    (
        "  secret_file: /no/such/file\n",
        'F:2: secret_file is "/no/such/file", which cannot be read: No such file or directory '
        "(os error 2); specify the path of a small text file that this process can read",
    ),
    (
        "  secret_file: /dev/zero\n",
        'F:2: secret_file is "/dev/zero", which is larger than 65536 bytes; specify the path of '
        "a small text file that this process can read",
    ),
]
BEGIN = "start with coordination_service: and put the sections below it"
NO_SETTINGS = [
    (b"", f"F: is empty; {BEGIN}"),
    (b"# only words\n", f"F: is empty; {BEGIN}"),
    (b"- a\n", f"F:1: is a list, not a section; {BEGIN}"),
    (b"a: \xff\n", "F:1: is not valid UTF-8; save it as UTF-8"),
    (
        f"{ROOT}  cluster: a\n---\nb: 1\n",
        "F:3: contains more than one document; use one document per file",
    ),
    (
        f"app: &app {{cluster: '${{NO_SUCH}}'}}\n{ROOT}  <<: *app\n",
        "F:1: cluster refers to the environment variable NO_SUCH, which is not set; set it, "
        "or add a default with ${NO_SUCH:-default}",
    ),
    (
        f"{ROOT}  ? [a]\n  : 1\n",
        "F:2: has a list or a section where a key is expected; put quotes around a string that "
        "starts with [ or {",
    ),
    (
        "coordination_service: &a\n  x: *a\n",
        "F:2: has an alias that refers to a value containing it; write out the settings in full",
    ),
]


@pytest.mark.parametrize(("text", "line"), MISTAKES, ids=[text for text, _ in MISTAKES])
def test_each_mistake_is_told_with_its_line_and_its_fix(text: str, line: str) -> None:
    assert problems_of(ROOT + text) == [line]


@pytest.mark.parametrize(("content", "line"), NO_SETTINGS)
def test_a_file_without_settings_is_reported(content: str | bytes, line: str) -> None:
    assert problems_of(content) == [line]


def test_all_mistakes_are_told_at_once_and_rules_do_not_judge_what_could_not_be_read() -> None:
    first, second, third = problems_of(
        f"{ROOT}  consensus:\n    election_timeout_ms: soon\n    heartbeat_interval_ms: 9000\n"
        "  speed: 1\n  monitoring:\n    trace_sampling_rate: 2\n"
    )
    assert first.startswith("F:3: consensus.election_timeout_ms")
    assert second.startswith("F:5: speed is unknown; valid keys are database, consensus")
    assert third.startswith("F:7: monitoring.trace_sampling_rate")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("  timeouts:\n\t- x: 1\n", "use spaces"),
        ('  cluster: "open\n', "check the quotes on this line"),
        ("  cluster: [a\n", "check the quotes on this line"),
        ("  cluster: *nothing\n", "anchor"),
    ],
)
def test_broken_yaml_is_refused_with_its_line(text: str, words: str) -> None:
    (line,) = problems_of(ROOT + text)
    assert line.startswith("F:") and "is not valid YAML" in line and words in line


def test_what_a_file_may_cost_is_bounded() -> None:
    copies = (f"x-{level}: &a{level} [{f'*a{level - 1}, ' * 10}]\n" for level in range(1, 10))
    aliases = f"x-0: &a0 [{'a, ' * 10}]\n{''.join(copies)}"
    assert "more than 10000 values" in problems_of(aliases)[0]
    assert "is unknown" not in problems_of(f"a: {'[' * 5_000}{']' * 5_000}")[0]
    indented = "".join(" " * level + "a:\n" for level in range(200))
    assert "nested more than 32 levels deep" in problems_of(indented)[0]
    assert "larger than 16777216 bytes" in problems_of(f"# {'x' * (16 << 20)}\n")[0]


def test_a_variable_that_is_nearly_a_setting_is_told_and_others_are_left_alone() -> None:
    for variable, meant in [
        ("UNANIMITY_CONSENSUS_ELECTION_TIMOUT_MS", "UNANIMITY_CONSENSUS_ELECTION_TIMEOUT_MS"),
        ("UNANIMITY_ELECTION_TIMEOUT_MS", "UNANIMITY_CONSENSUS_ELECTION_TIMEOUT_MS"),
        ("UNANIMITY_NODEID", "UNANIMITY_NODE_ID"),
    ]:
        line = f"{variable}: does not match any setting; did you mean {meant}?"
        assert problems_of(ROOT, **{variable: "1"}) == [line]
    others = read(ROOT, UNANIMITY_SERVICE_HOST="1", UNANIMITY_PORT_7000_TCP="1", UNANIMITY_SEED="1")
    assert others == read(ROOT)
    assert problems_of(ROOT, UNANIMITY_PERFORMANCE_BATCH_SIZE="s3cret") == [
        "UNANIMITY_PERFORMANCE_BATCH_SIZE: performance.batch_size is set to an invalid value "
        "from the environment; expected an integer from 1 to 1000000"
    ]


def test_errors_in_a_mapping_use_subscript_syntax() -> None:
    with pytest.raises(ConfigError) as caught:
        CoordinationConfig.from_mapping({"timeouts": {"prepare": 1}, "speed": {}}, environment={})
    first, second = map(str, caught.value.problems)
    assert first == (
        "config['timeouts']['prepare'] is unknown; did you mean prepare_phase_timeout_seconds?"
    )
    assert second.startswith("config['speed'] is unknown; valid keys are database")


def test_no_problem_has_a_secret() -> None:
    lines = problems_of(
        f"{ROOT}  database:\n    connection_string: postgresql://u:hunter22@h/d\n"
        "  secret: hunter22\n  node_id: [hunter22]\n  journal: {hunter22: 1}\n"
    )
    assert lines[0].startswith("F:4: secret is only 8 bytes long")
    assert len(lines) == 3 and "hunter22" not in "".join(lines)


def test_typing_mistakes_are_recognized_and_other_words_are_not() -> None:
    known = ["timeouts", "performance", "election_timeout_ms"]
    assert nearest("timeout", known) == nearest("tiemouts", known) == "timeouts"
    assert nearest("perfomance", known) == "performance"
    assert nearest("election_timout_ms", known) == "election_timeout_ms"
    assert nearest("speed", known) is None and nearest("", known) is None


WORDS = (
    "coordination_service: [ ] { } *a *b | >- # %TAG timeouts consensus cluster_nodes secret "
    "secret_file node_id << x-y ~ null true 0x1F 1e999 -1 .nan ${ ${A} ${A:- } $${ @ `"
)
PIECES = [
    *WORDS.split(),
    "\n",
    "\n  ",
    "\n    ",
    "\n\t",
    ": ",
    "- ",
    "? ",
    ", ",
    "&a ",
    "&b ",
    "!!str ",
    "!x ",
    '"',
    "'",
    " # c",
    "---\n",
    "...\n",
    "\ufeff",
    "\x00",
    "\x85",
    "\u2028",
    "\xe4",
    "\r\n",
    "\\",
    "prepare_phase_timeout_seconds: 5",
]


def random_file(seed: int) -> bytes:
    chance = random.Random(seed)
    # Half of the inputs are a valid file with random insertions.
    content = bytearray(chance.choice([DESIGN.encode(), b""]))
    for _ in range(chance.randrange(24)):
        at = chance.randint(0, len(content))
        content[at:at] = chance.choice(PIECES).encode()
    if content and chance.randrange(8) == 0:
        content[chance.randrange(len(content))] = chance.randrange(256)
    if chance.randrange(8) == 0:
        del content[chance.randint(0, len(content)) :]
    return bytes(content)


def test_any_text_is_read_or_refused_with_its_problems() -> None:
    first = suite.seed()
    for seed in suite.budgeted(range(first, first + 500)):
        try:
            is_answered = len(read(random_file(seed), A="1").settings()) == len(KEYS)
        except ConfigError as error:
            is_answered = bool(error.problems)
        except Exception as error:
            raise AssertionError(f"SEED={seed}") from error
        assert is_answered, f"SEED={seed}"
