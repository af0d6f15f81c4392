"""Everything that differs between Linux, macOS and Windows.

No other package checks `sys.platform` or makes a platform-specific call. This package imports nothing else from coord,
and loads psutil on first use. Its modules can be read in any order; files.py is a typical one.

::

    Time and files
      clock           a monotonic clock that keeps running while the machine is suspended
      files           private files, positioned reads and writes, durability and file locks
      attendance      whether a person has started this process, at a terminal or a display
      directory_marks says that a process still relies on a directory, even after its deletion

    Sockets and event loops
      sockets         socket options, and waiting for sockets in a thread
      local_sockets   Unix sockets, and their emulation on Windows
      listening       finds the listening sockets of a process; machine-wide named locks
      peers           identifies the process at the other end of a local connection
      wakeup          a descriptor through which one thread wakes another
      event_loops     what asyncio lacks on Windows: readiness callbacks and signal handlers

    Processes
      processes       signals, fork hooks, daemons and resource usage
      exits           detects that a process has exited
      commands        subprocesses that must not outlive this process
      launch          the script that supervises them on Linux and macOS

    Windows
      win32           the parts of its API that the standard library lacks
"""
