"""The server's settings, and how they are read from etcd's flags, environment variables and configuration file.

Start with `server_config`. Each source yields raw values by flag name, which `flags.build` turns into a `ServerConfig`.

::

    Settings
      server_config   `ServerConfig`: all settings, their defaults and their validation
      security        its TLS settings
      discovery       its settings for cluster discovery

    Sources
      flag_table      every etcd flag, whether it is supported, and the field that it sets
      flags           parses the command line, and builds the configuration
      environment     reads ETCD_* variables
      file            reads the YAML file

    Helpers
      urls            parses URLs and member lists
      durations       parses durations such as 1h30m
      ownership       checks and explains who owns the server's directories
      errors          `ConfigError`, and the check for optional packages
"""
