# Runs named steps for .ci/run and .ci/nightly. A failed step does not stop the later ones, and a summary lists them all.
# shellcheck shell=bash

step_names=() step_commands=()

# step NAME COMMAND: declares a step. COMMAND is shell code, which ends at its first failure.
step() {
    step_names+=("$1") step_commands+=("$2")
}

duration() {
    printf '%3d min %02d s' $(($1 / 60)) $(($1 % 60))
}

# run_steps [--list | NAME...]: runs the named steps, or all, in the order of their declaration.
run_steps() {
    if [ "$*" = --list ]; then
        printf '%s\n' "${step_names[@]}"
        return
    fi
    local name index start result summary='' failed=''
    for name in "$@"; do
        if [[ " ${step_names[*]} " != *" $name "* ]]; then
            echo "There is no step named $name. The steps are: ${step_names[*]}" >&2
            return 2
        fi
    done

    # A test that lacks a tool fails, instead of being skipped.
    export TRUNKLINE_SKIP_NOTHING=1
    trap 'exit 130' INT
    deploy/setup && .ci/cache restore || return
    for index in "${!step_names[@]}"; do
        name=${step_names[index]}
        [ $# -eq 0 ] || [[ " $* " == *" $name "* ]] || continue
        printf '\n==> %s\n' "$name"
        start=$SECONDS result=passed
        bash -euo pipefail -c "${step_commands[index]}" || result=FAILED failed+=" $name"
        result=$(printf '%-16s %s  %s' "$name" "$(duration $((SECONDS - start)))" $result)
        echo "==> $result"
        summary+=$result$'\n'
    done
    printf '\n%s%-16s %s\n' "$summary" total "$(duration $SECONDS)"
    [ -n "$failed" ] || return 0
    echo "To repeat the failed steps: $0$failed" >&2
    return 1
}
