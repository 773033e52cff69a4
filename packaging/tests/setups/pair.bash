# Two servers, neither of which the cluster can spare. One has settings whose loss the comparison sees, too.
# shellcheck shell=bash disable=SC2034

HOSTS="1 2"
NAMED=("1|response_headers|added header" "1|service_ttl|TTL of job1")
ACCEPTED_KINDS=dns-records,headers

setup_install() {
  local settings='http_config { response_headers { X-Site = "a" } } dns_config { service_ttl { job1 = "7s" } }'
  (($1 == 1)) || settings=
  vendor_install "$1" 2 <<<"$settings"
}

setup_observe() {
  echo "added header: $(request "$1" "$API/v1/status/leader" --include | grep --count --ignore-case '^x-site')"
  echo "TTL of job1: $(client "$1" dig +noall +answer @127.0.0.1 -p "$DNS_PORT" job1.service.consul | awk '{ print $2 }')"
}
