# What the Ruby programs share: the nodes, and how a step is run and reported.

URLS = ENV.fetch("REDIS_PORTS").split(",").map { |port| "redis://127.0.0.1:#{port}" }
$stdout.sync = true

def step(name)
  yield
  puts "ok - #{name}"
rescue StandardError => e
  warn e.full_message
  puts "not ok - #{name} # #{e.message.tr("\n", " ")[0, 300]}"
end

def same(got, wanted)
  raise "#{got.inspect} instead of #{wanted.inspect}" unless got == wanted
end

# The results of calling the block so many times for each node, in a thread for each.
def together(times)
  URLS.each_index.map { |node| Thread.new { Array.new(times) { yield node } } }.flat_map(&:value)
end
