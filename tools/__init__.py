"""Development tools for coord. They are not installed with it. Most changes need only `generate`.

::

    Generated files
      generate/             the blocking classes, the public functions and the exports
      api_listing           `tests/style/api.txt`, the listing of the public API

    Documentation
      docs/                 extensions that build the reference pages of the site
      console_screenshots   screenshots of every page of the console
      demo                  a narrated demo with real processes

    Checks
      timings               the longest sessions and tests of `.ci/run`
      publication           refuses a release that is not ready to be published

    Other platforms
      portability.toml      lint rules against calls that are not portable
      macos.sh, macos/      run a command while Python on Linux imitates macOS
      wine.sh               runs Python for Windows under Wine
"""
