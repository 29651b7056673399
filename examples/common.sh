# shellcheck shell=bash
# The start of each example's `run`, which sets `here` to its own directory. Reads the arguments, and changes to DIRECTORY.
tools=$here/../../tests/clients/kafka
base=${2:-8100}
export TRUNKLINE_PROFILE=none
cd "${1:-$(mktemp -d)}"
echo "The logs are in $PWD"

# wait_for DESCRIPTION COMMAND...
wait_for() {
    local deadline=$((SECONDS + 240))
    echo "Waiting until $1"
    until "${@:2}" &>attempt.log; do
        if ((SECONDS > deadline)); then
            tail --lines 20 ./*.log >&2
            exit 1
        fi
        sleep 0.5
    done
}

stop_jobs() {
    # shellcheck disable=SC2046 # One argument per process.
    kill -KILL $(jobs -p) || true
    wait
}

# credentials PRINCIPAL PREFIX...: prints a Java client's settings, once with each prefix.
credentials() {
    local token prefix
    token=$(trunkline token create --subject "$1")
    for prefix in "${@:2}"; do
        sed "s/^/$prefix/" <<END
security.protocol=SASL_SSL
sasl.mechanism=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required username="token" password="$token";
ssl.truststore.type=PEM
ssl.truststore.location=$TRUNKLINE_CA
END
    done
}

# start_cluster [FLAG...]: starts a secured cluster. Later commands use mci, as the administrator.
start_cluster() {
    trunkline dev --secure --wan real --data data --base-port "$base" "$@" &>trunkline.log &
    wait_for "the cluster runs" grep "Trunkline runs" trunkline.log
    export TRUNKLINE_CA=$PWD/data/ca.pem TRUNKLINE_TOKEN=$PWD/data/admin.token
    export TRUNKLINE_ENDPOINTS=mci=127.0.0.1:$((base + 101)) TRUNKLINE_ADMIN=127.0.0.1:$((base + 120))
}
