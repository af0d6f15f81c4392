"""Take screenshots of every console page in light, dark and narrow variants: ``nox -s screenshots``."""

import sys
from pathlib import Path
from typing import Literal

import coord
from tests.e2e.console.support import all_pages, launch_browser, sample_data, serve
from tests.support.servers import ServerProcess

# Name, color scheme, and width in pixels.
VARIANTS: tuple[tuple[str, Literal["light", "dark"], int], ...] = (
    ("light", "light", 1280),
    ("dark", "dark", 1280),
    ("narrow", "light", 420),
)


def main(directory: Path) -> None:
    """Write ``<page>-<variant>.png`` into `directory`."""
    with (
        ServerProcess("bundled") as server,
        coord.connect(server.start().endpoint) as client,
        serve(server.endpoint) as url,
        launch_browser() as browser,
        browser.new_page() as page,
    ):
        page.goto(url)
        with sample_data(client):
            for _ in range(8):  # the charts need a few samples
                for _ in range(3):
                    client.queue("thumbnails").put("resize")
                page.wait_for_timeout(1000)

            # "break" is the locks page once more, with the dialog for breaking a lock open.
            for name, path in (*all_pages(client).items(), ("break", "locks")):
                page.goto(url.partition("?")[0] + path)
                page.get_by_text("Live", exact=True).wait_for()
                if name == "break":
                    page.get_by_role("button", name="Break").first.click()
                    page.locator("dialog[open]").wait_for()

                for variant, scheme, width in VARIANTS:
                    page.emulate_media(color_scheme=scheme)
                    page.set_viewport_size({"width": width, "height": 800})
                    page.screenshot(path=directory / f"{name}-{variant}.png", full_page=name != "break")
    print(f"screenshots are in {directory}")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "build/screenshots"))
