require "active_support"
require "rack/attack"
require "rack/mock"
require "redis"
require_relative "steps"

YEAR = 365 * 24 * 3600 # periods begin by the clock, and none is to end during a step

Rack::Attack.cache.store = Redis.new(url: URLS[0])
Rack::Attack.throttle("logins", limit: 10, period: YEAR) { |req| req.ip if req.path == "/login" }
Rack::Attack.blocklist("pentesters") do |req|
  Rack::Attack::Fail2Ban.filter(req.ip, maxretry: 3, findtime: YEAR, bantime: 600) { req.path == "/wp-admin" }
end
SITE = Rack::MockRequest.new(Rack::Attack.new(->(_) { [200, {}, ["welcome"]] }))

def visit(path) = SITE.get(path, "REMOTE_ADDR" => "192.0.2.1").status

step "throttle" do
  same together(10) { visit("/login") }.tally, { 200 => 10, 429 => 20 }
end

step "Fail2Ban" do
  same %w[/ /wp-admin /wp-admin / /wp-admin /].map { |path| visit(path) }, [200, 403, 403, 200, 403, 403]
end

step "reset!" do
  Rack::Attack.reset!
  same visit("/login"), 200
end
