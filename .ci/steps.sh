# The step runner of .ci/run and .ci/full.
#
# A CI script declares `step NAME SLOTS [NEEDED…]`, defines a function `step_NAME`, and ends with
# `run_steps "$@"`. Steps start in the order of their declaration, once their dependencies have
# finished and enough slots are free. Slots limit concurrency: there are four, and a step occupies its
# declared number of them while it runs. A failed step does not stop the others. Logs are kept in target/ci/.
#
# Two words can stand for SLOTS. A step that is `alone` runs while no other does. A `background` step takes no slot
# and has a low priority, so a long build uses the CPU time that the tests leave. Three of those run at a time.
#
# `group NAME` puts the steps that are declared after it into a group. That name then stands for all of them.

SLOTS=4 BACKGROUND_STEPS=3
steps=() groups=()
declare -A members=() slots=() needs=() requested=() wanted=() result=() started=() took=()

group() { groups+=("$1"); }

step() {
    steps+=("$1")
    ((${#groups[@]} == 0)) || members[${groups[-1]}]+=" $1"
    slots[$1]=$2
    needs[$1]=${*:3}
}

list_steps() {
    local name
    ((${#groups[@]} > 0)) || printf '%s\n' "${steps[@]}"
    for name in "${groups[@]}"; do printf '%-14s%s\n' "$name:" "${members[$name]}"; done
}

# Selects a step, or the steps of a group.
request() {
    local name
    for name in ${members[$1]-$1}; do
        requested[$name]=1
        want "$name"
    done
}

# Returns whether a step runs only because another one needs it.
is_dependency() { [[ ! -v requested[$1] ]]; }

want() {
    [[ -v slots[$1] ]] || { echo "unknown step $1; --list shows all steps" >&2; exit 2; }
    wanted[$1]=1
    local needed
    for needed in ${needs[$1]}; do want "$needed"; done
}

is_ready() {
    local needed
    for needed in ${needs[$1]}; do [[ -v result[$needed] ]] || return 1; done
}

# Returns whether a step may start beside the ones that are running.
fits() {
    local name taken=0 background=0
    for name in "${!running[@]}"; do
        case ${slots[$name]} in
            alone) return 1 ;;
            background) background=$((background + 1)) ;;
            *) taken=$((taken + slots[$name])) ;;
        esac
    done
    case ${slots[$1]} in
        alone) ((${#running[@]} == 0)) ;;
        background) ((background < BACKGROUND_STEPS)) ;;
        *) ((taken + slots[$1] <= SLOTS)) ;;
    esac
}

minutes() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

run_steps() {
    local name status ended failed=0 logs=target/ci/${0##*/}
    local -A running=()
    [[ ${1-} != --list ]] || { list_steps; return; }
    for name in "${@:-${steps[@]}}"; do request "$name"; done
    mkdir -p "$logs"
    # Steps report completion through a pipe, because `wait -n` misses jobs that have already exited.
    exec {ended}<> <(:)

    # Job control gives each step a process group, so an interrupt can kill all of the step's processes.
    set -m
    trap 'kill -- "${running[@]/#/-}"; exit 130' INT TERM HUP
    while ((${#result[@]} < ${#wanted[@]})); do
        for name in "${steps[@]}"; do
            if [[ -v wanted[$name] && ! -v started[$name] ]] && fits "$name" && is_ready "$name"; then
                (
                    set +em
                    [[ ${slots[$name]} != background ]] || renice --priority 12 --pid $BASHPID >/dev/null
                    (set -e; "step_$name") </dev/null &>"$logs/$name.log" {ended}>&-
                    echo "$name $?" >&"$ended"
                ) &
                running[$name]=$! started[$name]=$SECONDS
                echo "=== $name starts at $(minutes $SECONDS)"
            fi
        done
        read -r name status <&"$ended"
        unset "running[$name]"
        result[$name]=passed took[$name]=$((SECONDS - started[$name]))
        ((status == 0)) || result[$name]=FAILED failed=$((failed + 1))
        echo "=== $name ${result[$name]} after $(minutes "${took[$name]}")"
        cat "$logs/$name.log"
    done

    # Repeat the failures last. People read the end of the output, and CI services often show nothing else.
    for name in "${steps[@]}"; do
        [[ ${result[$name]-} == FAILED ]] || continue
        printf '\n=== the end of %s\n' "$logs/$name.log"
        tail -n 40 "$logs/$name.log"
        # `cargo test --no-fail-fast` goes on long after a failed test.
        grep --text --max-count 5 --after-context 3 ' panicked at ' "$logs/$name.log" || true
    done
    printf '\n%-16s %6s %6s  %s\n' step start took result
    for name in "${steps[@]}"; do
        [[ -v wanted[$name] ]] || continue
        printf '%-16s %6s %6s  %s\n' "$name" "$(minutes "${started[$name]}")" "$(minutes "${took[$name]}")" "${result[$name]}"
    done
    echo "$((${#wanted[@]} - failed)) passed, $failed failed in $(minutes $SECONDS)"
    ((failed == 0))
}
