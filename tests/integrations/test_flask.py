"""The settings of the Flask extension. tests/e2e/integrations has real servers."""

import pytest
from flask import Flask

import coord
from coord.integrations.flask import Coord


@pytest.mark.parametrize("name", ["COORD_URL", "COORD_ENDPOINTS"])
def test_the_config_selects_the_server(name):
    """Either setting configures the default client.

    Nothing has to listen at the address, because no request is sent.
    """
    app = Flask("shop")
    app.config[name] = "http://127.0.0.1:1"
    Coord(app)
    assert coord.default_client().endpoints == ("127.0.0.1:1",)


def test_a_misspelled_setting_is_an_error():
    app = Flask("shop")
    app.config["COORD_NAMSPACE"] = "shop/"
    with pytest.raises(coord.UsageError, match="COORD_NAMSPACE"):
        Coord(app)
