# A job's program in a shell. `jobs.py` describes its arguments.
set -e
for step in "$@"; do
    argument=${step#*=}
    case $step in
        wait=*) read -r -u "$argument" || true ;;
        mark=*) : >"$argument" ;;
        line=*)
            if [ -n "$APPEND_TO" ]; then
                echo "$argument" >>"$APPEND_TO"
            else
                echo "$argument" || true # most scripts ignore a failed write, and still exit with 0
            fi
            ;;
    esac
done
