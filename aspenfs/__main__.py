"""Makes `python -m aspenfs` the same as `aspen`."""

from aspenfs.cli.start import main

if __name__ == "__main__":
    main()
