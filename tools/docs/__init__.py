"""Extensions that build the documentation site. Start with `macros`; mkdocs.yml configures the site.

::

    macros         registers the macros that pages call, and renders the table of server flags
    api            arranges the public names into the pages of the API reference
    commands       renders the reference of the ``coord`` command
    docstrings     adapts our docstrings to Griffe's parser
    installation   puts the name of the distribution into the commands that install coord
    mermaid.json   the configuration for rendering diagrams
"""
