#!/usr/bin/env bash
# Lets schemathesis try real nodes against their own description: one that is open, so that it gets
# past who may do what, and one that wants tokens, without a token and as a user.
#
#   tests/interop/scripts/schemathesis.sh [EXAMPLES [SEED]]      how many for each operation, 30; 1
#
# Needs the program (ONCEKEY=…, else target/debug/oncekey) and schemathesis on the path.
set -euo pipefail
cd "$(dirname "$0")/../../.."
examples=${1:-30} seed=${2:-1}
. tests/interop/scripts/node.sh

# try SETTINGS PORT FILTER…: what schemathesis remembers goes with the folder.
settings=$PWD/tests/interop/scripts/schemathesis
export SCHEMATHESIS_HOOKS=$settings/hooks.py PYTHONDONTWRITEBYTECODE=1
try() {
  cd "$folder"
  schemathesis --config-file "$settings/$1.toml" run "http://127.0.0.1:$admin/openapi.json" \
    --url "http://127.0.0.1:$2" --checks all --max-examples "$examples" --seed "$seed" \
    --request-timeout 30 --phases examples,coverage,fuzzing "${@:3}"
}

# Operations for clients are on the public listener, those for operators on the other. A stream of
# events does not end by itself. What operators write comes last, as it may take the node apart; it
# must answer all the same.
start open 'mode = "open"'
try anyone "$public" --include-tag clients --exclude-operation-id events
try anyone "$admin" --include-tag operators --exclude-method POST
well
try anyone "$admin" --include-tag operators --exclude-method GET
well --live
stop

"$program" token key --dir "$folder/issuer" > "$folder/printed"
start tokens "issuer = \"oncekey-dev\"
audience = \"oncekey\"
jwks_file = \"$folder/issuer/jwks.json\""
ONCEKEY_TOKEN=$("$program" token mint --key "$folder/issuer/issuer.jwk" --user bob)
export ONCEKEY_TOKEN ONCEKEY_PASSPHRASE='for development only'
device() { "$program" device --home "$folder/bob" "$@" > "$folder/printed"; }
device new --user bob --endpoints "http://127.0.0.1:$public"
device sync
# The transparency log is public.
try unauthenticated "$public" --include-tag clients --exclude-operation-id events --exclude-path-regex 'tlog|healthz'
try bob "$public" --include-tag clients --exclude-operation-id events \
  --header "Authorization: Bearer $ONCEKEY_TOKEN"
well
