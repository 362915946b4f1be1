require "active_support"
require "active_support/cache"
require_relative "steps"

def store(url) = ActiveSupport::Cache.lookup_store(:redis_cache_store, url: url, read_timeout: 10)

caches = URLS.map { |url| store("#{url}/1") } # as in the production.rb that Rails writes
cache, other = caches

step "fetch" do
  same [cache.fetch("city", expires_in: 60) { "Duckburgh" }, other.fetch("city") { "" }], ["Duckburgh"] * 2
  same [cache.write("city", "", unless_exist: true), cache.delete("city"), other.exist?("city")], [false, 1, false]
end

step "many keys" do
  cache.write_multi({ "a" => 1, "b" => [2] })
  same other.fetch_multi("a", "b", "c") { 3 }, { "a" => 1, "b" => [2], "c" => 3 }
end

step "increment" do
  same together(50) { |node| caches[node].increment("visits", 1, expires_in: 600) }.sort, [*1..150]
end

step "delete_matched" do
  cache.write_multi((1..50).to_h { |n| ["views/#{n}", n] })
  cache.delete_matched("views/*")
  same other.read_multi("views/1", "views/50", "a"), { "a" => 1 }
end

step "clear of database 1" do
  zero = store(URLS[0])
  zero.write("a", "kept")
  cache.clear
  same [other.read("a"), zero.read("a")], [nil, "kept"]
end
