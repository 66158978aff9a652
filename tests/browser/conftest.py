from playwright.async_api import expect

# As long as Playwright waits for actions; its 5 s for assertions can pass while a busy machine
# draws a large page.
expect.set_options(timeout=30_000)
