"""The tables of metrics and alerts in the manual. ``UPDATE_GOLDEN=1`` regenerates them."""

import os

from tests.kit.docs import ROOT
from tools.docs import monitoring_reference


def test_monitoring_tables_match_metrics_and_rules() -> None:
    path = ROOT / monitoring_reference.PAGE
    expected = monitoring_reference.updated(path.read_text(encoding="utf-8"))
    if os.environ.get("UPDATE_GOLDEN") == "1":
        path.write_text(expected, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == expected, "run `make fix`"


def test_alert_conditions_contain_no_templates() -> None:
    assert "{{" not in monitoring_reference.alert_table()
