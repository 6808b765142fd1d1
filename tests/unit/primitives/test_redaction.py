"""No error, status line or log record shows the credentials of a URL."""

import logging

import pytest

from torchbft.cometbft.process import format_log_line
from torchbft.primitives.console import print_status
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.printable import printable_record
from torchbft.primitives.redaction import redact_secrets

URL = "https://ann:made@up@host.test/go"


def test_errors_and_status_lines_are_redacted(capsys):
    error = ConfigError(URL, where=URL, hint=URL)
    print_status(URL)
    for text in (str(error), *error.__notes__, capsys.readouterr().err):
        assert "made" not in text
        assert "https://***@host.test/go" in text


def test_a_log_record_is_redacted_with_its_traceback():
    record = logging.makeLogRecord({"msg": URL, "exc_info": (OSError, OSError(URL), None)})
    assert logging.Formatter().format(record).count("made") == 2
    printable_record(record)
    assert logging.Formatter().format(record).count("//***@host") == 2


@pytest.mark.parametrize(
    "urls",
    [
        "https://ann:made%2Dup-key@host.test",
        "https://ann:made-up-key/#@host.test",
        "https://other.test|https://made-up-key@host.test,direct",
        "ann:made-up-key@host.test",
        "https://host.test/v3/made-up-key",
        "https://host.test?key=made-up-key&x=1",
    ],
)
def test_only_the_secrets_of_a_known_url_are_masked(urls):
    rest = "cannot get https://host.test:443/v3/@v/list"
    assert redact_secrets(f"'made-up-key' {rest}", urls) == f"'***' {rest}"


def test_cometbfts_log_hides_the_path_of_the_rpc_proxy():
    line = f"Post http://127.0.0.1:80/{'a1' * 16}: EOF".encode()
    assert format_log_line(line) == "Post http://127.0.0.1:80/***: EOF"
