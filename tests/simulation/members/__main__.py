import sys

from tests.simulation.members.runner import main

if __name__ == "__main__":
    sys.exit(main())
